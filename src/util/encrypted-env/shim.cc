// A file system for RocksDB that passes all access to the content and the names of files to ffi.rs.
// It knows no key, and its offsets do not count the header. A second, small one is for table_writer.rs.
//
// After an upgrade of RocksDB, compare `rocksdb_env_t` with db/c.cc, and look for new methods of
// `FileSystemWrapper` that open, size, rename or delete files: they would bypass the encryption.

#include <cerrno>
#include <cstdint>
#include <memory>
#include <string>
#include <system_error>
#include <utility>
#include <vector>

#include "rocksdb/env.h"
#include "rocksdb/file_system.h"
#include "rocksdb/version.h"

static_assert(ROCKSDB_MAJOR == 11 && ROCKSDB_MINOR == 8, "review this file as its first comment says");

// Private in db/c.cc. The C interface has no other way to wrap an Env.
struct rocksdb_env_t {
  rocksdb::Env* rep;
  bool is_default;
};

// `Calls` of ffi.rs. A result is 0, an errno, or kDamaged.
struct TomboloCalls {
  void (*release)(const void* files);
  int (*open)(const void* files, const char* path, bool create, const void** file);
  int (*size_of)(const char* path, uint64_t* size);
  int (*rename)(const void* files, const char* from, const char* to);
  int (*link)(const void* files, const char* from, const char* to);
  int (*remove)(const void* files, const char* path);
  void (*close)(const void* file);
  int (*size)(const void* file, uint64_t* size);
  int (*read)(const void* file, uint64_t offset, char* buffer, size_t length, size_t* count);
  int (*append)(const void* file, const char* data, size_t length);
  int (*sync)(const void* file);
  int (*start_read)(const void* file, uint64_t offset, uint64_t length);
  int (*start_sync)(const void* file, uint64_t offset, uint64_t length);
};

namespace {

using namespace rocksdb;
using std::string;
using std::unique_ptr;

constexpr int kDamaged = -1;

// Has the kinds and the words of RocksDB's own errors. RocksDB resumes after a full disk by the
// kind, and the store recognizes damage by the words.
IOStatus StatusOf(int result, const char* action, const string& path) {
  if (result == 0) return IOStatus::OK();
  if (result == kDamaged) return IOStatus::Corruption("the header cannot be decrypted", path);
  const string context = string("While ") + action + ": " + path;
  const string cause = std::generic_category().message(result);
  if (result == ENOENT) return IOStatus::PathNotFound(context, cause);
  if (result != ENOSPC) return IOStatus::IOError(context, cause);
  IOStatus status = IOStatus::NoSpace(context, cause);
  status.SetRetryable(true);
  return status;
}

struct Handle {
  const TomboloCalls* calls;
  unique_ptr<const void, void (*)(const void*)> file;
  string path;

  IOStatus Read(uint64_t offset, size_t length, Slice* result, char* buffer) const {
    size_t count = 0;
    const int code = length == 0 ? 0 : calls->read(file.get(), offset, buffer, length, &count);
    *result = Slice(buffer, count);
    return StatusOf(code, "pread", path);
  }
};

class SequentialReader final : public FSSequentialFile {
 public:
  explicit SequentialReader(Handle handle) : h_(std::move(handle)) {}

  IOStatus Read(size_t length, const IOOptions&, Slice* result, char* buffer,
                IODebugContext*) override {
    IOStatus status = h_.Read(offset_, length, result, buffer);
    offset_ += result->size();
    return status;
  }
  IOStatus Skip(uint64_t length) override {
    offset_ += length;
    return IOStatus::OK();
  }

 private:
  Handle h_;
  uint64_t offset_ = 0;
};

class RandomReader final : public FSRandomAccessFile {
 public:
  explicit RandomReader(Handle handle) : h_(std::move(handle)) {}

  IOStatus Read(uint64_t offset, size_t length, const IOOptions&, Slice* result, char* buffer,
                IODebugContext*) const override {
    return h_.Read(offset, length, result, buffer);
  }
  IOStatus Prefetch(uint64_t offset, size_t length, const IOOptions&, IODebugContext*) override {
    return StatusOf(h_.calls->start_read(h_.file.get(), offset, length), "prefetching", h_.path);
  }
  IOStatus GetFileSize(uint64_t* size) override {
    return StatusOf(h_.calls->size(h_.file.get(), size), "fstat", h_.path);
  }

 private:
  Handle h_;
};

// Buffers nothing.
class Appender final : public FSWritableFile {
 public:
  explicit Appender(Handle handle) : h_(std::move(handle)) {}

  using FSWritableFile::Append;
  IOStatus Append(const Slice& data, const IOOptions&, IODebugContext*) override {
    const int code = data.empty() ? 0 : h_.calls->append(h_.file.get(), data.data(), data.size());
    if (code == 0) size_ += data.size();
    return StatusOf(code, "appending to file", h_.path);
  }
  IOStatus Sync(const IOOptions&, IODebugContext*) override {
    return StatusOf(h_.calls->sync(h_.file.get()), "fdatasync", h_.path);
  }
  IOStatus RangeSync(uint64_t offset, uint64_t length, const IOOptions&, IODebugContext*) override {
    return StatusOf(h_.calls->start_sync(h_.file.get(), offset, length), "syncing", h_.path);
  }
  IOStatus Truncate(uint64_t, const IOOptions&, IODebugContext*) override {
    return IOStatus::NotSupported("truncating an encrypted file", h_.path);
  }
  IOStatus Flush(const IOOptions&, IODebugContext*) override { return IOStatus::OK(); }
  IOStatus Close(const IOOptions&, IODebugContext*) override { return IOStatus::OK(); }
  uint64_t GetFileSize(const IOOptions&, IODebugContext*) override { return size_; }
  bool IsSyncThreadSafe() const override { return true; }

 private:
  Handle h_;
  uint64_t size_ = 0;
};

// Directories, locks and SyncFile need no key, and are left to the default file system.
class Files final : public FileSystemWrapper {
 public:
  Files(const TomboloCalls* calls, const void* files)
      : FileSystemWrapper(FileSystem::Default()), calls_(calls), files_(files, calls->release) {}

  const char* Name() const override { return "TomboloEncryptedFiles"; }
  void SupportedOps(int64_t& operations) override { operations = 1 << kFSPrefetch; }

  IOStatus NewSequentialFile(const string& path, const FileOptions&,
                             unique_ptr<FSSequentialFile>* result, IODebugContext*) override {
    return Open<SequentialReader>(path, false, "opening a file for sequential reading", result);
  }
  IOStatus NewRandomAccessFile(const string& path, const FileOptions& options,
                               unique_ptr<FSRandomAccessFile>* result, IODebugContext*) override {
    // Such reads would pass no buffer.
    if (options.use_mmap_reads) return Refuse(path);
    return Open<RandomReader>(path, false, "open a file for random read", result);
  }
  IOStatus NewWritableFile(const string& path, const FileOptions&,
                           unique_ptr<FSWritableFile>* result, IODebugContext*) override {
    return Open<Appender>(path, true, "open a file for appending", result);
  }
  IOStatus GetFileSize(const string& path, const IOOptions&, uint64_t* size,
                       IODebugContext*) override {
    *size = 0;
    return StatusOf(calls_->size_of(path.c_str(), size), "stat a file for size", path);
  }
  IOStatus GetChildrenFileAttributes(const string& dir, const IOOptions& options,
                                     std::vector<FileAttributes>* result,
                                     IODebugContext* debug) override {
    // Calls GetFileSize above.
    return FileSystem::GetChildrenFileAttributes(dir, options, result, debug);
  }
  IOStatus RenameFile(const string& from, const string& to, const IOOptions&,
                      IODebugContext*) override {
    return StatusOf(calls_->rename(files_.get(), from.c_str(), to.c_str()), "renaming", from);
  }
  IOStatus LinkFile(const string& from, const string& to, const IOOptions&,
                    IODebugContext*) override {
    const int code = calls_->link(files_.get(), from.c_str(), to.c_str());
    // RocksDB then copies the file.
    if (code == EXDEV || code == ENOTSUP) return IOStatus::NotSupported("no hard links", from);
    return StatusOf(code, "linking", from);
  }
  IOStatus DeleteFile(const string& path, const IOOptions&, IODebugContext*) override {
    return StatusOf(calls_->remove(files_.get(), path.c_str()), "unlink() file", path);
  }

  // These could write an offset twice with the same key, or write plain text. With the store's
  // options, RocksDB only tries to reopen the empty write-ahead log, and does without.
  IOStatus ReopenWritableFile(const string& path, const FileOptions&, unique_ptr<FSWritableFile>*,
                              IODebugContext*) override {
    return Refuse(path);
  }
  IOStatus ReuseWritableFile(const string& path, const string&, const FileOptions&,
                             unique_ptr<FSWritableFile>*, IODebugContext*) override {
    return Refuse(path);
  }
  IOStatus NewRandomRWFile(const string& path, const FileOptions&, unique_ptr<FSRandomRWFile>*,
                           IODebugContext*) override {
    return Refuse(path);
  }
  IOStatus NewMemoryMappedFileBuffer(const string& path,
                                     unique_ptr<MemoryMappedFileBuffer>*) override {
    return Refuse(path);
  }
  IOStatus Truncate(const string& path, size_t, const IOOptions&, IODebugContext*) override {
    return Refuse(path);
  }
  IOStatus NewLogger(const string& path, const IOOptions&, std::shared_ptr<Logger>*,
                     IODebugContext*) override {
    return Refuse(path);
  }

 private:
  static IOStatus Refuse(const string& path) {
    return IOStatus::NotSupported("this kind of access to an encrypted file", path);
  }

  template <class File, class Base>
  IOStatus Open(const string& path, bool create, const char* action, unique_ptr<Base>* result) {
    result->reset();
    const void* file = nullptr;
    const int code = calls_->open(files_.get(), path.c_str(), create, &file);
    if (code == 0) *result = std::make_unique<File>(Handle{calls_, {file, calls_->close}, path});
    return StatusOf(code, action, path);
  }

  const TomboloCalls* calls_;
  unique_ptr<const void, void (*)(const void*)> files_;
};

// The default file system, except that written data stays in the page cache, as it does with `Files`.
class CachedFiles final : public FileSystemWrapper {
 public:
  CachedFiles() : FileSystemWrapper(FileSystem::Default()) {}

  const char* Name() const override { return "TomboloCachedFiles"; }

  IOStatus NewWritableFile(const string& path, const FileOptions& options,
                           unique_ptr<FSWritableFile>* result, IODebugContext* debug) override {
    IOStatus status = target()->NewWritableFile(path, options, result, debug);
    if (status.ok()) *result = std::make_unique<Writer>(std::move(*result));
    return status;
  }

 private:
  struct Writer final : FSWritableFileOwnerWrapper {
    using FSWritableFileOwnerWrapper::FSWritableFileOwnerWrapper;
    IOStatus InvalidateCache(size_t, size_t) override { return IOStatus::OK(); }
  };
};

}  // namespace

extern "C" rocksdb_env_t* tombolo_cached_env() noexcept {
  return new rocksdb_env_t{NewCompositeEnv(std::make_shared<CachedFiles>()).release(), false};
}

// Takes over `files`. The Env uses the threads of the default Env, and its destructor leaves them
// running. Only an allocation can throw, which ends the process, as it does in Rust.
extern "C" rocksdb_env_t* tombolo_encrypted_env(const TomboloCalls* calls,
                                                const void* files) noexcept {
  return new rocksdb_env_t{NewCompositeEnv(std::make_shared<Files>(calls, files)).release(), false};
}
