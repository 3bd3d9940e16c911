// Adapts the data structure of Gyre's memtable (buckets.h) to RocksDB's `MemTableRep` interface.
// README.md explains why Gyre has its own memtable.
//
// Linking this file registers the memtable under the name "GyreRows", so that it can be selected in a RocksDB
// option string such as "memtable_factory={id=GyreRows;buckets=8192;position_bits=32}".

#include "rocksdb/version.h"

#if ROCKSDB_MAJOR != 11 || ROCKSDB_MINOR != 8
#error "Gyre's memtable requires RocksDB 11.8; see storage/memtable/README.md for how to upgrade"
#endif

#include <algorithm>
#include <bit>
#include <cstddef>
#include <memory>
#include <new>
#include <string>
#include <unordered_map>

#include "buckets.h"
#include "memory/arena.h"
#include "rocksdb/utilities/object_registry.h"
#include "rocksdb/utilities/options_type.h"

namespace {

using gyre::Buckets;
using gyre::Node;
using rocksdb::Allocator;
using rocksdb::Arena;
using rocksdb::KeyHandle;
using rocksdb::MemTableRep;
using rocksdb::Slice;

constexpr size_t kCacheLineBytes = 64;
constexpr size_t kPrefetchBytes = 3 * kCacheLineBytes;
constexpr size_t kBucketsDefault = 8192;
constexpr size_t kBucketsMax = size_t{1} << 24;

// Iterates over all entries in key order, bucket by bucket.
class RowsIterator final : public MemTableRep::Iterator {
 public:
  explicit RowsIterator(const Buckets* rows) : rows_(rows) {}

  bool Valid() const override { return node_ != nullptr; }
  const char* key() const override { return node_->Key(); }

  void Next() override {
    MoveToOrNext(node_->next.load(std::memory_order_acquire));
    PrefetchSuccessor();
  }

  void Prev() override {
    const Slice current_key = rows_->KeyOf(node_);
    MoveToOrPrevious(rows_->Before(bucket_, &current_key));
  }

  void Seek(const Slice& internal_key, const char* memtable_key) override {
    const Slice target = Target(internal_key, memtable_key);
    bucket_ = rows_->BucketOf(target);
    MoveToOrNext(rows_->AtOrAfter(bucket_, target));
  }

  void SeekForPrev(const Slice& internal_key, const char* memtable_key) override {
    const Slice target = Target(internal_key, memtable_key);
    bucket_ = rows_->BucketOf(target);
    Node* const found = rows_->AtOrAfter(bucket_, target);
    if (rows_->IsAt(found, target)) {
      node_ = found;
    } else {
      MoveToOrPrevious(rows_->Before(bucket_, &target));
    }
  }

  void SeekToFirst() override {
    bucket_ = 0;
    MoveToOrNext(rows_->First(bucket_));
  }

  void SeekToLast() override {
    bucket_ = rows_->count() - 1;
    MoveToOrPrevious(rows_->Last(bucket_));
  }

 private:
  // The internal key to seek. RocksDB passes it either as `internal_key` or, with a length prefix, as
  // `memtable_key`.
  Slice Target(const Slice& internal_key, const char* memtable_key) const {
    return memtable_key != nullptr ? rocksdb::GetLengthPrefixedSlice(memtable_key) : internal_key;
  }

  // Prefetches the entry after the current one. Entries are laid out in insertion order, so a flush would
  // otherwise incur a CPU cache miss for each of them.
  void PrefetchSuccessor() const {
    const Node* next = node_ != nullptr ? node_->next.load(std::memory_order_acquire) : nullptr;
    size_t bucket = bucket_;
    if (next == nullptr && node_ != nullptr && rows_->NextOccupied(&bucket)) {
      next = rows_->First(bucket);
    }
    for (size_t offset = 0; next != nullptr && offset < kPrefetchBytes; offset += kCacheLineBytes) {
      __builtin_prefetch(reinterpret_cast<const void*>(reinterpret_cast<uintptr_t>(next) + offset));
    }
  }

  // Moves to `node` in the current bucket or, if it is null, to the first entry of the next non-empty bucket.
  void MoveToOrNext(Node* node) {
    while (node == nullptr && rows_->NextOccupied(&bucket_)) {
      node = rows_->First(bucket_);
    }
    node_ = node;
  }

  // Moves to `node` in the current bucket or, if it is null, to the last entry of the previous non-empty
  // bucket.
  void MoveToOrPrevious(Node* node) {
    while (node == nullptr && rows_->PreviousOccupied(&bucket_)) {
      node = rows_->Last(bucket_);
    }
    node_ = node;
  }

  const Buckets* rows_;
  size_t bucket_ = 0;
  Node* node_ = nullptr;
};

class RowsRep final : public MemTableRep {
 public:
  RowsRep(const KeyComparator& compare, Allocator* allocator, size_t buckets, int position_bits)
      : MemTableRep(allocator), rows_(compare, allocator, buckets, position_bits) {}

  KeyHandle Allocate(const size_t len, char** buf) override { return *buf = rows_.Allocate(len); }

  void Insert(KeyHandle handle) override { rows_.Insert(static_cast<const char*>(handle)); }

  bool Contains(const char* key) const override {
    const Slice target = rocksdb::GetLengthPrefixedSlice(key);
    return rows_.IsAt(rows_.AtOrAfter(rows_.BucketOf(target), target), target);
  }

  size_t ApproximateMemoryUsage() override { return rows_.MemoryUsage(); }

  MemTableRep::Iterator* GetIterator(Arena* arena) override {
    if (arena == nullptr) {
      return new RowsIterator(&rows_);
    }
    return new (arena->AllocateAligned(sizeof(RowsIterator))) RowsIterator(&rows_);
  }

 private:
  Buckets rows_;
};

// See the constructor of `Buckets`.
struct RowsOptions {
  size_t buckets = kBucketsDefault;
  int position_bits = gyre::kPositionBits;
};

std::unordered_map<std::string, rocksdb::OptionTypeInfo> option_types = {
    {"buckets", {offsetof(RowsOptions, buckets), rocksdb::OptionType::kSizeT}},
    {"position_bits", {offsetof(RowsOptions, position_bits), rocksdb::OptionType::kInt}},
};

class RowsFactory final : public rocksdb::MemTableRepFactory {
 public:
  RowsFactory() { RegisterOptions("GyreRowsOptions", &options_, &option_types); }

  static const char* kClassName() { return "GyreRows"; }
  const char* Name() const override { return kClassName(); }

  using rocksdb::MemTableRepFactory::CreateMemTableRep;
  MemTableRep* CreateMemTableRep(const MemTableRep::KeyComparator& compare, Allocator* allocator,
                                 const rocksdb::SliceTransform*, rocksdb::Logger*) override {
    const size_t buckets = std::bit_ceil(std::clamp(options_.buckets, size_t{2}, kBucketsMax));
    return new RowsRep(compare, allocator, buckets, options_.position_bits);
  }

 private:
  RowsOptions options_;
};

[[maybe_unused]] const auto& registered = rocksdb::ObjectLibrary::Default()->AddFactory<rocksdb::MemTableRepFactory>(
    RowsFactory::kClassName(),
    [](const std::string&, std::unique_ptr<rocksdb::MemTableRepFactory>* guard, std::string*) {
      guard->reset(new RowsFactory());
      return guard->get();
    });

}  // namespace
