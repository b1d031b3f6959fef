// A rate limiter for RocksDB that only tells pacing.rs about each read and write of a flush or compaction.
//
// After an upgrade of RocksDB, compare `rocksdb_ratelimiter_t` with db/c.cc.

#include <cstdint>
#include <memory>

#include "rocksdb/rate_limiter.h"

// Private in db/c.cc. The C interface has no other way to wrap a RateLimiter.
struct rocksdb_ratelimiter_t {
  std::shared_ptr<rocksdb::RateLimiter> rep;
};

namespace {

using namespace rocksdb;
using Call = void (*)(const void* hook, bool is_flush, bool is_write);
using Release = void (*)(const void* hook);

class Pacer final : public RateLimiter {
 public:
  Pacer(const void* hook, Call call, Release release)
      : RateLimiter(Mode::kAllIo), hook_(hook, release), call_(call) {}

  using RateLimiter::Request;
  // Jobs that begin a file while writes are delayed have neither of these priorities.
  void Request(const int64_t, const Env::IOPriority priority, Statistics*, OpType type) override {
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

}  // namespace

// Takes over `hook`. Only an allocation can throw, which ends the process, as it does in Rust.
extern "C" rocksdb_ratelimiter_t* tombolo_pacer(const void* hook, Call call, Release release) noexcept {
  return new rocksdb_ratelimiter_t{std::make_shared<Pacer>(hook, call, release)};
}
