//! Element IDs, which identify an element within its key, and the kinds of collections.

/// The kind of collection that an element belongs to. A key has elements of several Redis types only if the
/// two sides of a network partition created it with different types. The key's type is then whichever of
/// those types is declared first in this enum.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u8)]
pub enum ElementKind {
    /// Collection-wide metadata: the expiry at ID 0, and trim watermarks at other IDs.
    Metadata = 0,
    Hash = 1,
    Set = 2,
    SortedSet = 3,
    List = 4,
    /// A piece of a long string. A string is split into such pieces when it is modified in place. Each piece
    /// is stored as an element, although the key is not a collection.
    Chunk = 5,
    /// One actor's contribution to a [HyperLogLog](crate::hyperloglog), which clients see as a string.
    Sketch = 6,
    /// Stream metadata: the ID of the last added entry, consumer groups, consumers and pending entries. Even
    /// a stream without entries has an element of this kind, which holds the stream's last entry ID.
    Stream = 7,
    /// An entry of a stream.
    StreamEntry = 8,
    /// A JSON document, which is a single element.
    Json = 9,
    /// A part of a Bloom filter.
    Bloom = 10,
    /// The sum of one datacenter's increments of a hash field or a score.
    Increments = 11,
}

impl ElementKind {
    pub const COUNT: usize = 12;
    pub(crate) const ALL: [ElementKind; ElementKind::COUNT] = [
        ElementKind::Metadata,
        ElementKind::Hash,
        ElementKind::Set,
        ElementKind::SortedSet,
        ElementKind::List,
        ElementKind::Chunk,
        ElementKind::Sketch,
        ElementKind::Stream,
        ElementKind::StreamEntry,
        ElementKind::Json,
        ElementKind::Bloom,
        ElementKind::Increments,
    ];

    /// The kinds that are Redis key types.
    pub const TYPES: [ElementKind; 7] = [
        ElementKind::Hash,
        ElementKind::Set,
        ElementKind::SortedSet,
        ElementKind::List,
        ElementKind::Stream,
        ElementKind::Json,
        ElementKind::Bloom,
    ];

    /// This kind's bit in a mask. `StreamEntry` shares the bit of `Stream`. The two kinds need no
    /// separate bits, because a [projection](super::Elements::projection) (a partial copy of a key's
    /// elements) that omits one of these kinds also omits the other.
    pub(crate) fn bit(self) -> u16 {
        1 << if self == ElementKind::StreamEntry { ElementKind::Stream as u8 } else { self as u8 }
    }

    /// Decodes a kind from the number that represents it in rows and messages.
    pub fn from_code(code: u8) -> Option<ElementKind> {
        ElementKind::ALL.get(usize::from(code)).copied()
    }
}

/// Identifies an element within its key. In a hash, set or sorted set, `raw` is a 128-bit hash of the
/// element's name. In a list, `raw` is the element's position followed by the ID of the actor that pushed the
/// element. For a stream entry, `raw` is the entry ID.
// Packed, because the 16-byte alignment of `u128` would add 16 bytes of padding to each element.
#[repr(Rust, packed(8))]
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ElementId {
    pub kind: ElementKind,
    pub raw: u128,
}

impl ElementId {
    /// The ID under which the datacenter with `tag` counts its increments of this element.
    #[must_use]
    pub(crate) fn increments(self, tag: u16) -> ElementId {
        ElementId { kind: ElementKind::Increments, raw: self.raw >> u16::BITS << u16::BITS | u128::from(tag) }
    }

    /// The ID of the row that holds the collection's expiry.
    pub const EXPIRY: ElementId = ElementId { kind: ElementKind::Metadata, raw: 0 };

    /// An ID that no element has. A tombstone at this ID advances the key's newest version and deletes
    /// nothing.
    pub const UNUSED: ElementId = ElementId { kind: ElementKind::Hash, raw: 0 };

    /// The bit offset of the consumer group's number in an ID of [`ElementKind::Stream`]. The number is 0 if
    /// the element belongs to no group.
    pub const GROUP_SHIFT: u32 = 86;

    /// The smallest ID.
    pub const FIRST: ElementId = ElementId::EXPIRY;

    /// The ID of the element called `name`. The ID is a cryptographic hash of the name, so a client cannot
    /// construct two names that have the same ID.
    pub fn from_name(kind: ElementKind, name: &[u8]) -> ElementId {
        let hash = blake3::hash(name);
        let (first_bytes, _) = hash.as_bytes().split_first_chunk::<16>().unwrap_or((&[0; 16], &[]));
        ElementId { kind, raw: u128::from_be_bytes(*first_bytes) }
    }

    /// Whether the element is a stream's consumer group, or a consumer or pending entry of such a group.
    pub(super) fn is_in_consumer_group(self) -> bool {
        self.kind == ElementKind::Stream && self.raw >> ElementId::GROUP_SHIFT != 0
    }

    /// Appends the order-preserving encoding of the ID.
    pub fn put(self, out: &mut Vec<u8>) {
        out.push(self.kind as u8);
        out.extend_from_slice(&self.raw.to_be_bytes());
    }

    /// Decodes consecutive IDs from `bytes`, skipping invalid ones.
    pub fn decode_all(bytes: &[u8]) -> impl Iterator<Item = ElementId> {
        let decode_id = |bytes: &[u8; ID_BYTES]| {
            let (&kind, raw) = bytes.split_first()?;
            Some(ElementId {
                kind: ElementKind::from_code(kind)?,
                raw: u128::from_be_bytes(*raw.first_chunk()?),
            })
        };
        bytes.as_chunks().0.iter().filter_map(decode_id)
    }

    /// The upper and lower 64 bits of `raw`. For a list element, these are its position and the actor that
    /// pushed it.
    pub fn halves(self) -> (u64, u64) {
        let raw_bytes = self.raw.to_be_bytes();
        let half =
            |bytes: Option<&[u8]>| bytes.and_then(|half| half.try_into().ok()).map_or(0, u64::from_be_bytes);
        (half(raw_bytes.get(..8)), half(raw_bytes.get(8..)))
    }
}

/// Length of an [encoded element ID](ElementId::put).
const ID_BYTES: usize = 17;
