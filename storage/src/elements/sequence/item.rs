//! The traits of the items and keys of a [`Sequence`](super::Sequence).

use std::fmt::Debug;

use crate::version::Hlc;
use crate::wire::{Malformed, Reader};

/// A value that can be stored in a page.
pub(crate) trait Codec: Clone + Debug + Send + Sync + 'static {
    fn encode(&self, out: &mut Vec<u8>);

    fn decode(reader: &mut Reader<'_>) -> Result<Self, Malformed>;

    /// The memory that the value refers to, in addition to its own size.
    fn heap_bytes(&self) -> usize {
        0
    }
}

/// An item of a sequence.
pub(crate) trait Item: Codec {
    /// The sort key, which is unique within a sequence. Branches store only keys, and leaves store whole
    /// items.
    type Key: Key;

    fn key(&self) -> &Self::Key;

    /// When the item was written. See [`Sequence::for_each_since`](super::Sequence::for_each_since).
    fn timestamp(&self) -> Hlc {
        Hlc::ZERO
    }
}

/// The sort key of an [`Item`].
pub(crate) trait Key: Ord + Codec {
    /// Maps the key to an integer, such that a greater key never gets a smaller integer. A search uses the
    /// integer to guess the key's index in a node. The more uniformly the integers are distributed, the fewer
    /// probes a search needs.
    fn interpolation_key(&self) -> u64;

    /// A key that is greater than `previous`, and at most `self`. Branches store such *separators*, so a type with
    /// long keys should return a short one, as in a prefix B-tree (Bayer and Unterauer, 1977).
    fn separator_after(&self, _previous: Option<&Self>) -> Self {
        self.clone()
    }
}
