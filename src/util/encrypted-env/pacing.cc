// A rate limiter for RocksDB that only tells pacing.rs about each read and write of a flush or compaction, and a block
// cache that keeps no data of those jobs.
//
// After an upgrade of RocksDB, compare `rocksdb_options_t` with db/c.cc.

#include <cstdint>
#include <memory>

#include "rocksdb/advanced_cache.h"
#include "rocksdb/options.h"
#include "rocksdb/rate_limiter.h"
#include "rocksdb/table.h"

// Private in db/c.cc. The C interface has no other way to wrap a RateLimiter or a Cache.
struct rocksdb_options_t {
  rocksdb::Options rep;
};

namespace {

using namespace rocksdb;
using Call = void (*)(const void* hook, bool is_flush, bool is_write);
using Release = void (*)(const void* hook);

// Whether this thread is one of those that flush and compact. Only they call the rate limiter.
thread_local bool runs_jobs = false;

class Pacer final : public RateLimiter {
 public:
  Pacer(const void* hook, Call call, Release release)
      : RateLimiter(Mode::kAllIo), hook_(hook, release), call_(call) {}

  using RateLimiter::Request;
  // Jobs that begin a file while writes are delayed have neither of these priorities.
  void Request(const int64_t, const Env::IOPriority priority, Statistics*, OpType type) override {
    runs_jobs = true;
    if (priority == Env::IO_HIGH || priority == Env::IO_LOW) {
      call_(hook_.get(), priority == Env::IO_HIGH, type == OpType::kWrite);
    }
  }

  // RocksDB divides larger writes.
  int64_t GetSingleBurstBytes() const override { return 1 << 30; }
  // With 0, RocksDB delays writes at its default rate.
  int64_t GetBytesPerSecond() const override { return 0; }
  void SetBytesPerSecond(int64_t) override {}
  int64_t GetTotalBytesThrough(const Env::IOPriority) const override { return 0; }
  int64_t GetTotalRequests(const Env::IOPriority) const override { return 0; }

 private:
  std::unique_ptr<const void, Release> hook_;
  Call call_;
};

// A job verifies each new file through the cache, which would then be full of a change log that nobody reads.
class ReadersCache final : public CacheWrapper {
 public:
  using CacheWrapper::CacheWrapper;

  const char* Name() const override { return "ReadersCache"; }

  Status Insert(const Slice& key, ObjectPtr value, const CacheItemHelper* helper, size_t charge, Handle** handle,
                Priority priority, const Slice& compressed, CompressionType type) override {
    if (runs_jobs && handle != nullptr && helper->role == CacheEntryRole::kDataBlock) {
      *handle = CreateStandalone(key, value, helper, charge, /*allow_uncharged=*/true);
      return Status::OK();
    }
    return CacheWrapper::Insert(key, value, helper, charge, handle, priority, compressed, type);
  }
};

}  // namespace

// Takes over `hook`. Only an allocation can throw, which ends the process, as it does in Rust.
extern "C" void tombolo_hook_jobs(rocksdb_options_t* options, const void* hook, Call call, Release release) noexcept {
  options->rep.rate_limiter = std::make_shared<Pacer>(hook, call, release);
  auto* table = options->rep.table_factory->GetOptions<BlockBasedTableOptions>();
  if (table != nullptr && table->block_cache != nullptr) {
    table->block_cache = std::make_shared<ReadersCache>(table->block_cache);
  }
}
