//! An LRU cache of the scripts that an interpreter has compiled (*chunks*, in Lua's terms), keyed by the
//! SHA-1 of their source.

use std::cell::{Cell, RefCell};
use std::collections::HashMap;

use crate::source::Sha;

/// Maximum number of cached scripts, and the maximum total size of their sources. Compiled code takes up to
/// ten times as much.
const CHUNKS_MAX: usize = 1000;
const TEXTS_BYTES_MAX: usize = 4 << 20;

/// The SHA-1 of the source, and whether it was compiled as a library. The same source gives a different chunk
/// when compiled as a script.
pub(crate) type Key = (Sha, bool);

/// Maps scripts to the indexes of their compiled functions in a Lua table. Evicts the least recently used
/// script first.
#[derive(Default)]
pub(crate) struct Chunks {
    by_sha: RefCell<HashMap<Key, Chunk>>,
    text_bytes: Cell<usize>,
    uses: Cell<u64>,
}

struct Chunk {
    place: u64,
    text_bytes: usize,
    /// The time of the last use, on a logical clock that counts cache accesses.
    used: u64,
}

impl Chunks {
    /// The table index of a cached script. Marks the script as recently used.
    pub(crate) fn get(&self, sha: Key) -> Option<u64> {
        let mut by_sha = self.by_sha.borrow_mut();
        let chunk = by_sha.get_mut(&sha)?;
        chunk.used = self.next_use();
        Some(chunk.place)
    }

    /// Adds a script. Returns its table index and the indexes of the evicted scripts, or `None` if its source
    /// is too large to cache.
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

    /// Removes all scripts.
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
