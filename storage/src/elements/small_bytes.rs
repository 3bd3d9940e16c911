//! The in-memory storage for the *content* of a collection element, which is its encoded name and value.

use std::ops::Deref;
use std::sync::Arc;

/// Maximum length of inline content. It is enough for a hash field with a 32-byte value and its attributes, or a
/// sorted set member with its score. Together with one byte for the length and one for the enum tag, this makes a
/// [`SmallBytes`] exactly 48 bytes long, so it needs no padding.
const INLINE_BYTES_MAX: usize = 46;

/// Bytes that are cheap to clone. Short content is stored inline, so cloning it does not touch the heap. Long
/// content is reference-counted.
#[derive(Clone, Debug)]
pub(crate) enum SmallBytes {
    Short { len: u8, bytes: [u8; INLINE_BYTES_MAX] },
    Long(Arc<[u8]>),
}

impl SmallBytes {
    /// The size of the separate allocation, if there is one.
    pub(super) fn heap_bytes(&self) -> usize {
        if let SmallBytes::Long(bytes) = self { bytes.len() + 2 * size_of::<usize>() } else { 0 }
    }
}

impl From<&[u8]> for SmallBytes {
    fn from(content: &[u8]) -> SmallBytes {
        let mut bytes = [0; INLINE_BYTES_MAX];
        match (bytes.get_mut(..content.len()), u8::try_from(content.len())) {
            (Some(inline_bytes), Ok(len)) => {
                inline_bytes.copy_from_slice(content);
                SmallBytes::Short { len, bytes }
            }
            _ => SmallBytes::Long(Arc::from(content)),
        }
    }
}

impl Deref for SmallBytes {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        match self {
            SmallBytes::Short { len, bytes } => bytes.get(..usize::from(*len)).unwrap_or_default(),
            SmallBytes::Long(bytes) => bytes,
        }
    }
}
