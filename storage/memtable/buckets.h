// The data structure of Gyre's memtable. It is an array of buckets, indexed by ring
// position. Each bucket is a sorted list.
//
// RocksDB's default memtable is a skip list. Inserting a random key into it takes about twenty comparisons,
// half of which miss the CPU cache. With that memtable, the insertion was the most expensive part of a write.
// Row keys begin with 32 uniformly distributed bits of ring position, which consist of the key's slot and a
// hash (storage/src/encode.rs). In this memtable, the leading bits select a bucket, which typically holds one
// or two entries. Lookups are as fast as in a hash table, but unlike in a hash table, the buckets are in key
// order. So flushes and scans simply iterate from one bucket to the next.
//
// If many keys share their leading bits (one hot slot, or the rows of one key), a bucket's list could grow
// long. Therefore, a list that is found to exceed `kListMax` entries is converted to a skip list (Pugh, "Skip
// Lists: A Probabilistic Alternative to Balanced Trees", 1990), so an insert costs O(log n) at worst. The
// head links of such a skip list, one for each level, are called its "tower". Keys that share their leading
// bits are often inserted almost in order, as in a stream or in the expiry index. An insert therefore starts
// at the previous one (a finger search: Pugh, "A Skip List Cookbook", 1990).
//
// RocksDB guarantees that there is only one writer at a time (`allow_concurrent_memtable_write=false`).
// Concurrent writers would gain nothing, because an insert takes so little time. Readers need no locks,
// because entries are never removed, an entry is fully written before it is linked, and it is linked on the
// lowest level first.

#pragma once

#include <algorithm>
#include <atomic>
#include <bit>
#include <cstdint>
#include <memory>
#include <new>

#include "memory/allocator.h"
#include "rocksdb/memtablerep.h"
#include "util/random.h"

namespace gyre {

using rocksdb::Slice;

// A list with more than this many entries is converted to a skip list.
constexpr int kListMax = 16;
// An insert normally detects a long list while walking it, but an insert at the front walks no entries. So an
// insert also counts the list's entries whenever the new entry has at least this many skip list levels.
// (Every entry gets a random number of levels, even in a plain list.) That is the case for one in
// `kBranching`^2 entries.
constexpr int kLengthCheckLevels = 3;
// The number of levels of a skip list, which is enough for `kBranching`^12 entries.
constexpr int kLevels = 12;
// On average, one out of this many entries on a level is also linked on the next higher level.
constexpr uint32_t kBranching = 4;
// Number of leading key bits available for selecting a bucket.
constexpr int kPositionBits = 32;
// Size of the trailer (a sequence number and an entry type) that RocksDB appends to each row key. In
// RocksDB's terms, the row key is the "user key", and with the trailer it is an "internal key".
constexpr size_t kTrailerBytes = 8;

// In this file, a "node" is an entry of a list, and a "link" is a pointer to such an entry.
struct Node;
using Link = std::atomic<Node*>;

// An entry of a list. Its memory layout is: the links on the higher levels, the link on the lowest level
// (`next`), and then the key and value in RocksDB's format.
struct Node {
  Link next;

  Link& Next(int level) { return (&next)[-level]; }
  const char* Key() const { return reinterpret_cast<const char*>(this + 1); }
  static Node* Of(const char* key) { return reinterpret_cast<Node*>(const_cast<char*>(key)) - 1; }

  // Until the entry is linked into a list, `next` holds the entry's number of levels instead of a pointer.
  void StashLevels(int levels) {
    next.store(reinterpret_cast<Node*>(static_cast<uintptr_t>(levels)), std::memory_order_relaxed);
  }
  int StashedLevels() const {
    return static_cast<int>(reinterpret_cast<uintptr_t>(next.load(std::memory_order_relaxed)));
  }
};

// The head links of a bucket that was converted to a skip list, one per level.
struct Tower {
  Link first[kLevels];
  // For each level, the last entry that does not sort after the most recently inserted entry, or null. Only the
  // writer uses this array.
  Node* finger[kLevels];
};

// A bucket is a tagged pointer: to the first entry of a list or, if the lowest bit is set, to a tower.
inline Tower* TowerIn(Node* bucket) {
  const auto bits = reinterpret_cast<uintptr_t>(bucket);
  return (bits & 1) != 0 ? reinterpret_cast<Tower*>(bits - 1) : nullptr;
}

inline Node* Tagged(Tower* tower) { return reinterpret_cast<Node*>(reinterpret_cast<uintptr_t>(tower) + 1); }

inline int RandomLevels() {
  int levels = 1;
  auto* random = rocksdb::Random::GetTLSInstance();
  while (levels < kLevels && random->OneIn(kBranching)) {
    ++levels;
  }
  return levels;
}

class Buckets {
 public:
  using KeyComparator = rocksdb::MemTableRep::KeyComparator;

  // `count` is the number of buckets. It must be a power of two, and at least 2. The buckets evenly divide
  // the positions that fit in `position_bits` bits. Any greater position belongs to the last bucket.
  Buckets(const KeyComparator& compare, rocksdb::Allocator* allocator, size_t count, int position_bits)
      : compare_(compare),
        allocator_(allocator),
        shift_(std::clamp(position_bits - std::countr_zero(count), 0, kPositionBits)),
        count_(count),
        buckets_(new Link[count]()),
        words_((count + 63) / 64),
        occupied_(new std::atomic<uint64_t>[words_]()) {}

  size_t count() const { return count_; }
  // The bytes used by the bucket array and by `occupied_`. RocksDB's allocator counts the remaining memory.
  size_t MemoryUsage() const { return count_ * sizeof(Link) + words_ * sizeof(uint64_t); }
  Slice KeyOf(const Node* node) const { return compare_.decode_key(node->Key()); }
  bool IsAt(const Node* node, const Slice& key) const { return node != nullptr && compare_(node->Key(), key) == 0; }

  // Allocates an entry of `bytes` bytes.
  char* Allocate(size_t bytes) {
    const int levels = RandomLevels();
    const size_t above = sizeof(Link) * static_cast<size_t>(levels - 1);
    char* const memory = allocator_->AllocateAligned(above + sizeof(Node) + bytes);
    for (int level = 1; level < levels; ++level) {
      new (memory + above - sizeof(Link) * static_cast<size_t>(level)) Link(nullptr);
    }
    auto* const node = new (memory + above) Node();
    node->StashLevels(levels);
    return const_cast<char*>(node->Key());
  }

  // Inserts an entry that was returned by `Allocate`. Must not run concurrently with another insert.
  void Insert(const char* entry) {
    Node* const node = Node::Of(entry);
    const Slice key = KeyOf(node);
    const size_t bucket = BucketOf(key);
    Node* const first = buckets_[bucket].load(std::memory_order_relaxed);
    if (Tower* const tower = TowerIn(first)) {
      return InsertIntoSkipList(tower, node, key);
    }
    if (node->StashedLevels() >= kLengthCheckLevels && IsLong(first)) {
      return InsertIntoSkipList(ConvertToSkipList(bucket, first), node, key);
    }
    Link* before = &buckets_[bucket];
    Node* after = first;
    int walked = 0;
    while (Precedes(after, &key)) {
      if (++walked > kListMax) {
        return InsertIntoSkipList(ConvertToSkipList(bucket, first), node, key);
      }
      before = &after->next;
      after = before->load(std::memory_order_relaxed);
    }
    node->next.store(after, std::memory_order_relaxed);
    before->store(node, std::memory_order_release);
    if (first == nullptr) {
      std::atomic<uint64_t>& word = occupied_[bucket / 64];
      word.store(word.load(std::memory_order_relaxed) | uint64_t{1} << (bucket % 64), std::memory_order_release);
    }
  }

  // The bucket of an internal key (user key and trailer). A user key shorter than `kPositionBits` bits is
  // padded with zeros.
  size_t BucketOf(const Slice& internal_key) const {
    const size_t bytes = std::min(internal_key.size() - kTrailerBytes, size_t{kPositionBits / 8});
    uint64_t position = 0;
    for (size_t i = 0; i < kPositionBits / 8; ++i) {
      position = position << 8 | (i < bytes ? static_cast<uint8_t>(internal_key[i]) : 0);
    }
    return std::min<size_t>(position >> shift_, count_ - 1);
  }

  // The first entry of `bucket`. This and the following lookups return null if there is no such entry.
  Node* First(size_t bucket) const {
    Node* const first = buckets_[bucket].load(std::memory_order_acquire);
    Tower* const tower = TowerIn(first);
    return tower != nullptr ? tower->first[0].load(std::memory_order_acquire) : first;
  }

  // The last entry of `bucket` that sorts before `key`, or its last entry if `key` is null.
  Node* Before(size_t bucket, const Slice* key) const {
    Node* at = nullptr;
    Node* next = buckets_[bucket].load(std::memory_order_acquire);
    if (Tower* const tower = TowerIn(next)) {
      for (int level = kLevels - 1; level >= 0; --level) {
        at = WalkLevel(tower, at, level, key);
      }
      return at;
    }
    while (Precedes(next, key)) {
      at = next;
      next = at->next.load(std::memory_order_acquire);
    }
    return at;
  }

  Node* Last(size_t bucket) const { return Before(bucket, nullptr); }

  // The first entry of `bucket` that does not sort before `key`.
  Node* AtOrAfter(size_t bucket, const Slice& key) const {
    Node* const before = Before(bucket, &key);
    Node* at = before != nullptr ? before->next.load(std::memory_order_acquire) : First(bucket);
    // Skip entries that were inserted concurrently.
    while (Precedes(at, &key)) {
      at = at->next.load(std::memory_order_acquire);
    }
    return at;
  }

  // Sets `*bucket` to the next non-empty bucket. Returns false if there is none.
  bool NextOccupied(size_t* bucket) const {
    const size_t from = *bucket + 1;
    uint64_t mask = ~uint64_t{0} << (from % 64);
    for (size_t word = from / 64; word < words_; ++word, mask = ~uint64_t{0}) {
      const uint64_t set = occupied_[word].load(std::memory_order_acquire) & mask;
      if (set != 0) {
        *bucket = word * 64 + static_cast<size_t>(std::countr_zero(set));
        return true;
      }
    }
    return false;
  }

  // Sets `*bucket` to the previous non-empty bucket. Returns false if there is none.
  bool PreviousOccupied(size_t* bucket) const {
    uint64_t mask = (uint64_t{1} << (*bucket % 64)) - 1;
    for (size_t word = *bucket / 64 + 1; word-- > 0; mask = ~uint64_t{0}) {
      const uint64_t set = occupied_[word].load(std::memory_order_acquire) & mask;
      if (set != 0) {
        *bucket = word * 64 + 63 - static_cast<size_t>(std::countl_zero(set));
        return true;
      }
    }
    return false;
  }

 private:
  // Whether a list is long enough to be converted to a skip list.
  static bool IsLong(Node* first) {
    int entries = 0;
    for (Node* at = first; at != nullptr && entries <= kListMax; at = at->next.load(std::memory_order_relaxed)) {
      ++entries;
    }
    return entries > kListMax;
  }

  // Converts the list of `bucket`, which begins with `first`, to a skip list whose upper levels are empty.
  Tower* ConvertToSkipList(size_t bucket, Node* first) {
    auto* const tower = new (allocator_->AllocateAligned(sizeof(Tower))) Tower();
    tower->first[0].store(first, std::memory_order_relaxed);
    buckets_[bucket].store(Tagged(tower), std::memory_order_release);
    return tower;
  }

  // The link after `before` on `level`, or the tower's link if `before` is null.
  static Link& After(Tower* tower, Node* before, int level) {
    return before != nullptr ? before->Next(level) : tower->first[level];
  }

  // Whether `node` is not null and sorts before `key`. A null key sorts after all entries.
  bool Precedes(const Node* node, const Slice* key) const {
    if (node == nullptr || key == nullptr) {
      return node != nullptr;
    }
    // Keys are ordered bytewise, so they can be compared directly. RocksDB's comparator costs three function
    // calls. It is therefore used only if the user keys are equal, or if the varint that holds the length of
    // the entry's key takes more than one byte.
    const auto bytes = static_cast<uint8_t>(*node->Key());
    const Slice other(key->data(), key->size() - kTrailerBytes);
    const int order = bytes < 0x80 ? Slice(node->Key() + 1, bytes - kTrailerBytes).compare(other) : 0;
    return (order != 0 ? order : compare_(node->Key(), *key)) < 0;
  }

  // Walks along `level`, starting at `before`, and returns the last entry that sorts before `key`.
  Node* WalkLevel(Tower* tower, Node* before, int level, const Slice* key) const {
    while (true) {
      Node* const next = After(tower, before, level).load(std::memory_order_acquire);
      if (!Precedes(next, key)) {
        return before;
      }
      before = next;
    }
  }

  // Whether `key` belongs directly after the finger on `level`. If so, that is true of all higher levels too.
  bool FollowsFinger(Tower* tower, int level, const Slice& key) const {
    Node* const finger = tower->finger[level];
    return (finger == nullptr || Precedes(finger, &key)) &&
           !Precedes(After(tower, finger, level).load(std::memory_order_relaxed), &key);
  }

  // Links `node` into a skip list.
  void InsertIntoSkipList(Tower* tower, Node* node, const Slice& key) {
    int level = 0;
    while (level < kLevels && !FollowsFinger(tower, level, key)) {
      ++level;
    }
    Node* before = level < kLevels ? tower->finger[level] : nullptr;
    while (level-- > 0) {
      tower->finger[level] = before = WalkLevel(tower, before, level, &key);
    }
    const int levels = node->StashedLevels();
    for (level = 0; level < levels; ++level) {
      Link& link = After(tower, tower->finger[level], level);
      node->Next(level).store(link.load(std::memory_order_relaxed), std::memory_order_relaxed);
      link.store(node, std::memory_order_release);
      tower->finger[level] = node;
    }
  }

  const KeyComparator& compare_;
  rocksdb::Allocator* const allocator_;
  // Shifting a ring position right by this many bits gives its bucket.
  const int shift_;
  const size_t count_;
  const std::unique_ptr<Link[]> buckets_;
  // The length of `occupied_`.
  const size_t words_;
  // One bit per bucket, which is set if the bucket has entries, so that iteration skips empty buckets
  // quickly.
  const std::unique_ptr<std::atomic<uint64_t>[]> occupied_;
};

}  // namespace gyre
