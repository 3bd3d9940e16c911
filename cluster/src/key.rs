//! [`KeyBuf`], an owned copy of a key, which can outlive the buffer in which the key arrived.

use gyre_storage::{KeyRef, Projection};

/// Keys up to this length are stored inline, without an allocation.
const INLINE_BYTES_MAX: usize = 62;

/// An owned key with its *projection*, which specifies the part of the key's record that a read needs.
#[derive(Clone, Debug)]
pub struct KeyBuf {
    db: u8,
    /// The key's position on the ring.
    position: u64,
    bytes: KeyBytes,
    projection: ProjectionBuf,
}

#[derive(Clone, Debug)]
enum ProjectionBuf {
    Whole,
    WholeIfReady,
    Elements(Box<[u8]>),
    WholeUnlessPaged,
    Delta(Box<[u8]>),
}

#[derive(Clone, Debug)]
enum KeyBytes {
    Inline { len: u8, bytes: [u8; INLINE_BYTES_MAX] },
    Heap(Box<[u8]>),
}

impl Eq for KeyBuf {}

impl PartialEq for KeyBuf {
    fn eq(&self, other: &KeyBuf) -> bool {
        self.key() == other.key()
    }
}

impl KeyBuf {
    #[inline]
    pub fn of(key: KeyRef<'_>) -> KeyBuf {
        let mut inline = [0; INLINE_BYTES_MAX];
        let bytes = match (inline.get_mut(..key.key.len()), u8::try_from(key.key.len())) {
            (Some(target), Ok(len)) => {
                target.copy_from_slice(key.key);
                KeyBytes::Inline { len, bytes: inline }
            }
            _ => KeyBytes::Heap(key.key.into()),
        };
        let projection = match key.projection {
            Projection::Whole => ProjectionBuf::Whole,
            Projection::WholeUnlessPaged => ProjectionBuf::WholeUnlessPaged,
            Projection::Delta(cursor) => ProjectionBuf::Delta(cursor.into()),
            Projection::WholeIfReady => ProjectionBuf::WholeIfReady,
            Projection::Elements(element_ids) => ProjectionBuf::Elements(element_ids.into()),
        };
        KeyBuf { db: key.db, position: key.position, bytes, projection }
    }

    /// Sets the projection to the collection elements whose encoded IDs are in `element_ids`. `None` selects
    /// the whole record.
    pub(crate) fn set_projection(&mut self, element_ids: Option<Vec<u8>>) {
        self.projection = element_ids
            .map_or(ProjectionBuf::Whole, |element_ids| ProjectionBuf::Elements(element_ids.into()));
    }

    #[inline]
    pub fn key(&self) -> KeyRef<'_> {
        let key = match &self.bytes {
            KeyBytes::Inline { len, bytes } => bytes.get(..usize::from(*len)).unwrap_or_default(),
            KeyBytes::Heap(bytes) => bytes,
        };
        let projection = match &self.projection {
            ProjectionBuf::Whole => Projection::Whole,
            ProjectionBuf::WholeUnlessPaged => Projection::WholeUnlessPaged,
            ProjectionBuf::Delta(cursor) => Projection::Delta(cursor),
            ProjectionBuf::WholeIfReady => Projection::WholeIfReady,
            ProjectionBuf::Elements(element_ids) => Projection::Elements(element_ids),
        };
        KeyRef::at_position(self.db, key, self.position).with_projection(projection)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_of_every_length_round_trip() {
        for length in [0, 1, INLINE_BYTES_MAX - 1, INLINE_BYTES_MAX, INLINE_BYTES_MAX + 1, 300, 70_000] {
            let bytes = vec![7u8; length];
            let key = KeyRef::new(3, &bytes);
            assert_eq!(KeyBuf::of(key).key(), key);
            for projection in [Projection::WholeIfReady, Projection::Elements(b"elements")] {
                assert_eq!(
                    KeyBuf::of(key.with_projection(projection)).key(),
                    key.with_projection(projection)
                );
            }
        }
    }
}
