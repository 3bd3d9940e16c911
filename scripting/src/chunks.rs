//! Which scripts an interpreter has compiled, by the SHA-1 of their text.

use std::cell::{Cell, RefCell};
use std::collections::HashMap;

use crate::source::Sha;

/// How many scripts are kept, and the bytes of their texts altogether. Compiled they take up to ten times as much.
const CHUNKS_MAX: usize = 1000;
const TEXTS_BYTES_MAX: usize = 4 << 20;

/// The digest of a text, and whether it was compiled as a library. The same text is another chunk as a script.
pub(crate) type Key = (Sha, bool);

/// Where the compiled scripts are in a table of Lua's. The one that was used least recently goes first.
#[derive(Default)]
pub(crate) struct Chunks {
    by_sha: RefCell<HashMap<Key, Chunk>>,
    text_bytes: Cell<usize>,
    uses: Cell<u64>,
}

struct Chunk {
    place: u64,
    text_bytes: usize,
    /// When it was used last, in uses.
    used: u64,
}

impl Chunks {
    /// The place of a script.
    pub(crate) fn get(&self, sha: Key) -> Option<u64> {
        let mut by_sha = self.by_sha.borrow_mut();
        let chunk = by_sha.get_mut(&sha)?;
        chunk.used = self.next_use();
        Some(chunk.place)
    }

    /// Gives a script a place, and tells the places that are free now. `None` if its text is too long to be kept.
    pub(crate) fn insert(&self, sha: Key, text_bytes: usize) -> Option<(u64, Vec<u64>)> {
        if text_bytes > TEXTS_BYTES_MAX / 4 {
            return None;
        }
        let mut by_sha = self.by_sha.borrow_mut();
        let mut freed = Vec::new();
        while by_sha.len() >= CHUNKS_MAX || self.text_bytes.get() + text_bytes > TEXTS_BYTES_MAX {
            let oldest = by_sha.iter().min_by_key(|(_, chunk)| chunk.used).map(|(sha, _)| *sha)?;
            if let Some(chunk) = by_sha.remove(&oldest) {
                self.text_bytes.set(self.text_bytes.get() - chunk.text_bytes);
                freed.push(chunk.place);
            }
        }
        let place = self.next_use();
        by_sha.insert(sha, Chunk { place, text_bytes, used: place });
        self.text_bytes.set(self.text_bytes.get() + text_bytes);
        Some((place, freed))
    }

    /// Forgets all scripts.
    pub(crate) fn clear(&self) {
        self.by_sha.take();
        self.text_bytes.set(0);
    }

    fn next_use(&self) -> u64 {
        self.uses.set(self.uses.get() + 1);
        self.uses.get()
    }
}

#[cfg(test)]
mod tests {
    use super::{CHUNKS_MAX, Chunks, TEXTS_BYTES_MAX};
    use crate::source::Sha;

    #[test]
    fn the_script_used_least_recently_makes_room() {
        let chunks = Chunks::default();
        let sha = |number: usize| (Sha::of(&number.to_le_bytes()), false);
        let places: Vec<u64> =
            (0..CHUNKS_MAX).map(|number| chunks.insert(sha(number), 10).unwrap().0).collect();
        assert_eq!(chunks.get(sha(0)), Some(places[0]));
        assert_eq!(chunks.insert(sha(CHUNKS_MAX), 10).unwrap().1, [places[1]]);
        assert!(
            chunks.get(sha(0)).is_some()
                && chunks.get(sha(1)).is_none()
                && chunks.get(sha(CHUNKS_MAX)).is_some()
        );
    }

    #[test]
    fn long_scripts_take_the_room_of_many() {
        let chunks = Chunks::default();
        let sha = |number: usize| (Sha::of(&number.to_le_bytes()), false);
        assert_eq!(chunks.insert(sha(0), TEXTS_BYTES_MAX), None);
        for number in 0..5 {
            chunks.insert(sha(number), TEXTS_BYTES_MAX / 4).unwrap();
        }
        assert!(chunks.get(sha(0)).is_none() && chunks.get(sha(1)).is_some() && chunks.get(sha(4)).is_some());
    }
}
