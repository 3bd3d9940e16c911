//! The leaves of one slot's Merkle tree, and their encoding.
//!
//! ```text
//! root     0 | slot u16 BE  =  depth u8 | keys varint | sum u64 LE | size of the leaves varint
//! leaves   1 | slot u16 BE  =  2^depth × { keys varint | [sum u64 LE, if there are keys] }      unless depth is 0
//! ```
//! These entries are stored in the column family `tree`. In each line, the key is to the left of `=` and the
//! value to the right. `keys` is the number of Redis keys in the slot or leaf, and `sum` is the sum of their
//! hashes. The *prefix* of a Redis key is the top 32 bits of its ring position, and the 2^depth leaves divide
//! the slot's range of prefixes evenly. The depth adapts to the number of keys, so that a leaf averages at
//! most [`LEAF_KEYS_MAX`] keys. A slot with few keys has a single leaf, which is stored in its root. The root
//! and the leaves are written together and must agree; if they do not, the slot is rehashed.

use crate::encode::{put_varint, take_varint};
use crate::error::StorageError;
use crate::key::Slot;
use crate::tree::RangeDigest;
use crate::tree::marks::{SEGMENTS_PER_SLOT, SegmentMask};

/// If a slot's leaves average more keys than this, its tree gets deeper.
const LEAF_KEYS_MAX: u64 = 64;
/// If the leaves average fewer keys than this, the tree gets shallower. This limit is well below
/// `LEAF_KEYS_MAX`, so that the depth does not keep changing back and forth.
const LEAF_KEYS_MIN: u64 = LEAF_KEYS_MAX / 4;
/// The maximum depth of a tree. A slot has 2^18 prefixes, and a leaf covers at least one.
pub(crate) const DEPTH_MAX: u8 = 18;

const KIND_ROOT: u8 = 0;
const KIND_LEAVES: u8 = 1;
/// Length of the key of a root entry or a leaves entry.
const KEY_BYTES: u64 = 3;

/// The root of a slot's tree, which is kept in memory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Root {
    pub(crate) digest: RangeDigest,
    pub(crate) depth: u8,
    /// Size of the slot's encoded leaves.
    leaves_bytes: u32,
}

/// The tree of one slot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Leaves {
    depth: u8,
    /// One digest for each of the 2^depth leaves.
    digests: Vec<RangeDigest>,
}

/// The key of a slot's root in the column family `tree`.
pub(crate) fn root_key(slot: Slot) -> [u8; 3] {
    key(KIND_ROOT, slot)
}

/// The key of a slot's leaves in the column family `tree`.
pub(crate) fn leaves_key(slot: Slot) -> [u8; 3] {
    key(KIND_LEAVES, slot)
}

/// The exclusive upper bound of the root keys in the column family `tree`.
pub(crate) const ROOTS_END: &[u8] = &[KIND_ROOT + 1];

fn key(kind: u8, slot: Slot) -> [u8; 3] {
    let [high, low] = slot.to_be_bytes();
    [kind, high, low]
}

/// The slot whose root is stored under `key`; `None` if `key` is not the key of a root.
pub(crate) fn slot_of_root(key: &[u8]) -> Option<Slot> {
    match key {
        [KIND_ROOT, high, low] => {
            Some(Slot::from_be_bytes([*high, *low])).filter(|slot| *slot < crate::key::SLOTS)
        }
        _ => None,
    }
}

impl Root {
    /// Size of the slot's entries in the column family `tree`.
    pub(crate) fn bytes(&self) -> u64 {
        if self.digest.keys == 0 {
            return 0;
        }
        let mut encoded = Vec::new();
        self.encode(&mut encoded);
        let leaves = if self.depth > 0 { KEY_BYTES + u64::from(self.leaves_bytes) } else { 0 };
        KEY_BYTES + encoded.len() as u64 + leaves
    }

    /// Number of leaves in the slot's tree.
    pub(crate) fn leaves(&self) -> u64 {
        if self.digest.keys == 0 { 0 } else { 1 << self.depth }
    }

    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        out.push(self.depth);
        put_varint(out, usize::try_from(self.digest.keys).unwrap_or(usize::MAX));
        out.extend_from_slice(&self.digest.sum.to_le_bytes());
        put_varint(out, self.leaves_bytes as usize);
    }

    pub(crate) fn decode(bytes: &[u8]) -> Option<Root> {
        let (&depth, remaining) = bytes.split_first()?;
        let (keys, remaining) = take_varint(remaining)?;
        let (digest, remaining) = remaining.split_first_chunk::<8>()?;
        let (leaves_bytes, remaining) = take_varint(remaining)?;
        let digest = RangeDigest { sum: u64::from_le_bytes(*digest), keys: keys as u64 };
        let is_valid = depth <= DEPTH_MAX && keys > 0 && remaining.is_empty();
        is_valid.then_some(Root { digest, depth, leaves_bytes: u32::try_from(leaves_bytes).ok()? })
    }
}

impl Leaves {
    /// Builds a slot's tree from the digests of its prefixes, given as (offset in the slot, digest) in
    /// ascending order.
    pub(crate) fn from_prefixes(prefixes: &[(u32, RangeDigest)]) -> Leaves {
        let keys = prefixes.iter().map(|(_, digest)| digest.keys).sum();
        let mut leaves = Leaves::empty(depth_for(keys));
        for (offset, digest) in prefixes {
            leaves.add(*offset, *digest);
        }
        leaves
    }

    fn empty(depth: u8) -> Leaves {
        Leaves { depth, digests: vec![RangeDigest::default(); 1 << depth] }
    }

    /// Adds `digest` to the leaf that contains the prefix at `offset` in the slot.
    pub(crate) fn add(&mut self, offset: u32, digest: RangeDigest) {
        let leaf_index = (offset >> (DEPTH_MAX - self.depth)) as usize;
        if let Some(leaf_digest) = self.digests.get_mut(leaf_index) {
            *leaf_digest += digest;
        }
    }

    /// Clears the leaves that overlap the segments (sixteenths of the slot) in `mask`. Returns the half-open
    /// ranges of offsets in the slot that those leaves cover.
    pub(crate) fn clear_overlapping(&mut self, mask: SegmentMask) -> Vec<(u32, u32)> {
        let leaf_width = 1u32 << (DEPTH_MAX - self.depth);
        let segment_width = (1u32 << DEPTH_MAX) / SEGMENTS_PER_SLOT;
        let mut ranges: Vec<(u32, u32)> = Vec::new();
        for segment in (0..SEGMENTS_PER_SLOT).filter(|segment| mask & (1 << segment) != 0) {
            let from = segment * segment_width / leaf_width * leaf_width;
            let end = ((segment + 1) * segment_width).next_multiple_of(leaf_width);
            match ranges.last_mut().filter(|last| last.1 >= from) {
                Some(last) => last.1 = end,
                None => ranges.push((from, end)),
            }
        }
        for (from, end) in &ranges {
            let leaves = (from / leaf_width) as usize..(end / leaf_width) as usize;
            self.digests.get_mut(leaves).unwrap_or_default().fill(RangeDigest::default());
        }
        ranges
    }

    /// Returns the sum of the leaves that lie entirely in `from..end` (offsets in the slot), and the
    /// remaining subranges, which cover only part of a leaf.
    pub(crate) fn digest_of(&self, from: u32, end: u32) -> (RangeDigest, Vec<(u32, u32)>) {
        let leaf_width = 1u32 << (DEPTH_MAX - self.depth);
        let (aligned_start, aligned_end) = (from.next_multiple_of(leaf_width), end / leaf_width * leaf_width);
        if aligned_start > aligned_end {
            return (RangeDigest::default(), vec![(from, end)]);
        }
        let mut digest = RangeDigest::default();
        for leaf in self
            .digests
            .get((aligned_start / leaf_width) as usize..(aligned_end / leaf_width) as usize)
            .unwrap_or_default()
        {
            digest += *leaf;
        }
        let partial_ranges = [(from, aligned_start), (aligned_end, end)];
        (digest, partial_ranges.into_iter().filter(|(from, end)| from < end).collect())
    }

    /// Whether the slot has so many keys that it needs more leaves.
    pub(crate) fn is_too_shallow(&self) -> bool {
        self.depth < depth_for(self.total().keys)
    }

    /// Merges adjacent leaves in pairs, repeatedly, while they average fewer than [`LEAF_KEYS_MIN`] keys.
    pub(crate) fn shrink(&mut self) {
        let keys = self.total().keys;
        while self.depth > 0 && keys < LEAF_KEYS_MIN << self.depth {
            self.depth -= 1;
            self.digests = self.digests.chunks(2).map(|pair| pair.iter().copied().sum()).collect();
        }
    }

    pub(crate) fn total(&self) -> RangeDigest {
        self.digests.iter().copied().sum()
    }

    /// Returns the root and the encoded leaves. The encoding is empty if the root holds the only leaf.
    pub(crate) fn encode(&self) -> (Root, Vec<u8>) {
        let mut out = Vec::new();
        for leaf in self.digests.iter().filter(|_| self.depth > 0) {
            put_varint(&mut out, usize::try_from(leaf.keys).unwrap_or(usize::MAX));
            if leaf.keys > 0 {
                out.extend_from_slice(&leaf.sum.to_le_bytes());
            }
        }
        let leaves_bytes = u32::try_from(out.len()).unwrap_or(u32::MAX);
        (Root { digest: self.total(), depth: self.depth, leaves_bytes }, out)
    }

    /// Decodes the stored leaves `bytes`, which must match `root`.
    pub(crate) fn decode(root: Root, bytes: Option<&[u8]>) -> Result<Leaves, StorageError> {
        if root.depth == 0 {
            return Ok(Leaves { depth: 0, digests: vec![root.digest] });
        }
        let leaves = bytes.and_then(|bytes| decode_digests(root.depth, bytes));
        let leaves = leaves.map(|digests| Leaves { depth: root.depth, digests });
        leaves
            .filter(|leaves| leaves.total() == root.digest)
            .ok_or_else(|| StorageError::corrupt("the leaves of a slot's Merkle tree do not match its root"))
    }
}

fn decode_digests(depth: u8, bytes: &[u8]) -> Option<Vec<RangeDigest>> {
    // A leaf takes at least one byte, so this check bounds the allocation by the input length.
    if depth > DEPTH_MAX || bytes.len() < 1 << depth {
        return None;
    }
    let mut digests = Vec::with_capacity(1 << depth);
    let mut remaining = bytes;
    while digests.len() < 1 << depth {
        let (keys, tail) = take_varint(remaining)?;
        remaining = tail;
        let mut digest = RangeDigest { sum: 0, keys: keys as u64 };
        if keys > 0 {
            let (bytes, tail) = remaining.split_first_chunk::<8>()?;
            digest.sum = u64::from_le_bytes(*bytes);
            remaining = tail;
        }
        digests.push(digest);
    }
    remaining.is_empty().then_some(digests)
}

fn depth_for(keys: u64) -> u8 {
    (0..DEPTH_MAX).find(|depth| keys <= LEAF_KEYS_MAX << depth).unwrap_or(DEPTH_MAX)
}
