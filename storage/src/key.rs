//! Keys and their location on the ring: the slot, the ring position, and the position prefix (the first four
//! bytes of a row key).

use crc::{CRC_16_XMODEM, Crc, Table};

/// Number of slots in the ring, as in Redis Cluster.
pub const SLOTS: u16 = 16_384;

/// The limit on the [`repeated_name_bytes`] of one commit.
pub const REPEATED_NAME_BYTES_MAX: usize = 64 << 20;
/// Only the bytes of a key name beyond this length count toward [`repeated_name_bytes`]. A shorter name is
/// negligible, because it takes less space than the fixed overhead of a row.
const SHORT_NAME_BYTES: usize = 64;

/// The extra bytes that are written because the key name `name` is repeated in each of `rows` rows. On disk,
/// the row key of every element contains the name of its collection, although a request or a message carries
/// that name only once. So a small request with a long name could cause a huge write.
pub fn repeated_name_bytes(name: &[u8], rows: usize) -> usize {
    name.len().saturating_sub(SHORT_NAME_BYTES).saturating_mul(rows)
}

/// One of the 16,384 hash slots into which the ring is divided. Always below [`SLOTS`].
pub type Slot = u16;

/// A projection: the part of a key's record that a read needs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum Projection<'a> {
    /// The whole record, however long it takes to load a large collection.
    #[default]
    Whole,
    /// The whole record, but only if it is available quickly. If the key is a large collection whose
    /// pages have yet to be built, the read instead reports that the record is not ready. The caller may then
    /// request only the elements that it needs.
    WholeIfReady,
    /// Only the elements with these [encoded IDs](crate::ElementId::put). For each [kind of
    /// element](crate::ElementKind), the result also says whether the key has elements besides the requested
    /// ones.
    Elements(&'a [u8]),
    /// The same as `Whole` for the store. A peer declines the request if the record is
    /// [repaired by deltas](crate::Record::is_repaired_by_deltas).
    WholeUnlessPaged,
    /// Only the batch of recently written elements that this [encoded cursor](crate::DeltaCursor::encode) selects.
    Delta(&'a [u8]),
}

impl Projection<'_> {
    /// No elements: only the key's existence, type and expiry.
    pub const NO_ELEMENTS: Projection<'static> = Projection::Elements(&[]);

    /// Whether this is [`Projection::Elements`].
    pub(crate) fn names_elements(self) -> bool {
        matches!(self, Projection::Elements(_))
    }
}

/// A key with its database and its ring position, which is computed only once, when the node receives the
/// key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct KeyRef<'a> {
    /// The database number, as chosen with `SELECT`. It is part of the row key, but does not affect the slot.
    pub db: u8,
    pub key: &'a [u8],
    /// The key's position on the ring: 14 bits of slot, then the top 50 bits of the key's murmur3 hash.
    pub position: u64,
    /// The projection that a read of the key returns.
    pub projection: Projection<'a>,
}

impl<'a> KeyRef<'a> {
    /// Computes the ring position of `key` in database `db`.
    pub fn new(db: u8, key: &'a [u8]) -> KeyRef<'a> {
        KeyRef::at_position(db, key, position(key))
    }

    /// Creates a key whose position is already known.
    pub const fn at_position(db: u8, key: &'a [u8], position: u64) -> KeyRef<'a> {
        KeyRef { db, key, position, projection: Projection::Whole }
    }

    /// Returns a copy of this key whose projection is `projection`.
    #[must_use]
    pub fn with_projection(self, projection: Projection<'a>) -> KeyRef<'a> {
        KeyRef { projection, ..self }
    }

    /// The slot of the key: `CRC16(hash tag or key) mod 16384`.
    pub fn slot(&self) -> Slot {
        (self.position >> 50) as Slot
    }

    /// The *position prefix*: the top 32 bits of the position, which are the slot and 18 bits of hash. On
    /// disk, the row key of each of the key's rows begins with these four bytes.
    pub fn prefix(&self) -> u32 {
        (self.position >> 32) as u32
    }

    /// A hash of the key *and* its database, used to detect conflicting writes, to choose among striped
    /// locks, and to look up the key in caches.
    pub fn hash64(&self) -> u64 {
        // The low bits of the position are already a hash of the key, so only the database must be mixed in.
        (self.position ^ u64::from(self.db)).wrapping_mul(0x9e37_79b9_7f4a_7c15)
    }
}

/// The part of `key` that determines its slot: the content of the first `{…}` if it is not empty, otherwise
/// the whole key.
pub fn hash_tag(key: &[u8]) -> &[u8] {
    let Some(open_brace) = key.iter().position(|&b| b == b'{') else { return key };
    let Some(rest) = key.get(open_brace + 1..) else { return key };
    match rest.iter().position(|&b| b == b'}') {
        Some(close_brace) if close_brace > 0 => rest.get(..close_brace).unwrap_or(key),
        _ => key,
    }
}

/// The slot of `key`, exactly as the Redis Cluster specification defines it.
pub fn slot_of(key: &[u8]) -> Slot {
    crc16(hash_tag(key)) % SLOTS
}

/// The ring position of `key`: the top 64 bits of `slot << 114 | murmur3_x64_128(key) >> 14`.
pub fn position(key: &[u8]) -> u64 {
    let slot = u64::from(slot_of(key)) << 50;
    slot | ((murmur3_128(key) >> 64) as u64 >> 14)
}

/// `murmur3_x64_128` with seed 0, as in Austin Appleby's reference implementation. Used for key positions and
/// vnode tokens.
pub fn murmur3_128(bytes: &[u8]) -> u128 {
    let (low, high) = mur3::murmurhash3_x64_128(bytes, 0);
    u128::from(high) << 64 | u128::from(low)
}

/// CRC16-CCITT (XModem), as in the Redis Cluster specification, appendix A. Processes 16 bytes at a time.
static CRC16: Crc<u16, Table<16>> = Crc::<u16, Table<16>>::new(&CRC_16_XMODEM);

fn crc16(bytes: &[u8]) -> u16 {
    // The `crc` crate is slow on partial blocks, so pad the first block with leading zeros, which do not
    // change this CRC.
    let (head, blocks) = bytes.as_rchunks::<16>();
    let (mut digest, mut first_block) = (CRC16.digest(), [0; 16]);
    first_block.split_at_mut(16 - head.len()).1.copy_from_slice(head);
    digest.update(&first_block);
    blocks.iter().for_each(|block| digest.update(block));
    digest.finalize()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slots_agree_with_redis_cluster() {
        assert_eq!(crc16(b"123456789"), 0x31c3);
        for key in (0..50).map(|length| Vec::from_iter(200..200 + length)) {
            assert_eq!(crc16(&key), CRC16.checksum(&key));
        }
        assert_eq!(slot_of(b"foo"), 12182);
        assert_eq!(slot_of(b"bar"), 5061);
        assert_eq!(slot_of(b""), 0);
        assert_eq!(slot_of(b"{user1000}.following"), slot_of(b"user1000"));
        assert_eq!(slot_of(b"foo{}{bar}"), crc16(b"foo{}{bar}") % SLOTS);
        assert_eq!(slot_of(b"foo{{bar}}zap"), slot_of(b"{bar"));
        assert_eq!(slot_of(b"foo{bar}{zap}"), slot_of(b"bar"));
    }

    #[test]
    fn murmur3_agrees_with_the_reference_implementation() {
        let hash = murmur3_128(b"The quick brown fox jumps over the lazy dog");
        assert_eq!(hash, 0x7a43_3ca9_c49a_9347_e34b_bc7b_bc07_1b6c);
    }

    #[test]
    fn the_top_bits_of_a_position_are_the_slot() {
        for key in [&b"a"[..], b"foo", b"{tag}x", b"", &[0xff; 100]] {
            let key_ref = KeyRef::new(3, key);
            assert_eq!(key_ref.slot(), slot_of(key));
            assert_eq!(u64::from(key_ref.prefix()), key_ref.position >> 32);
        }
    }

    #[test]
    fn the_same_key_has_different_hashes_in_different_databases() {
        assert_ne!(KeyRef::new(0, b"k").hash64(), KeyRef::new(1, b"k").hash64());
    }
}
