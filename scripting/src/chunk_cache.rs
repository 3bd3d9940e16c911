//! An LRU cache of the scripts that an interpreter has compiled (*chunks*, in Lua's terms), keyed by the
//! SHA-1 of their source.

use std::cell::{Cell, RefCell};
use std::collections::HashMap;

use crate::source::Sha;

/// Maximum number of cached scripts.
const CHUNKS_MAX: usize = 1000;
/// Maximum total size of the sources of the cached scripts. Their compiled code takes up to ten times as much
/// memory as the sources.
const SOURCE_BYTES_MAX: usize = 4 << 20;

/// The SHA-1 of the source, and whether the source was compiled as a function library (`FUNCTION LOAD`). The
/// same source compiles to different chunks as a library and as a script.
pub(crate) type ChunkKey = (Sha, bool);

/// Maps each cached script to an index in a Lua table. That table holds the compiled scripts themselves, and
/// is owned by the caller. When the cache is full, it evicts the least recently used script.
#[derive(Default)]
pub(crate) struct ChunkCache {
    by_key: RefCell<HashMap<ChunkKey, Chunk>>,
    source_bytes: Cell<usize>,
    /// A logical clock that counts cache accesses. It also provides a unique table index for each new script.
    clock: Cell<u64>,
}

struct Chunk {
    index: u64,
    source_bytes: usize,
    /// The value of the cache's `clock` when the script was last used.
    last_used: u64,
}

impl ChunkCache {
    /// The table index of a cached script. Marks the script as recently used.
    pub(crate) fn get(&self, key: ChunkKey) -> Option<u64> {
        let mut by_key = self.by_key.borrow_mut();
        let chunk = by_key.get_mut(&key)?;
        chunk.last_used = self.tick();
        Some(chunk.index)
    }

    /// Adds a script. Returns its table index and the indexes of the evicted scripts, or `None` if the new
    /// script's source is too large to cache.
    pub(crate) fn insert(&self, key: ChunkKey, source_bytes: usize) -> Option<(u64, Vec<u64>)> {
        if source_bytes > SOURCE_BYTES_MAX / 4 {
            return None;
        }
        let mut by_key = self.by_key.borrow_mut();
        let mut evicted_indexes = Vec::new();
        while by_key.len() >= CHUNKS_MAX || self.source_bytes.get() + source_bytes > SOURCE_BYTES_MAX {
            let least_recently_used_key =
                by_key.iter().min_by_key(|(_, chunk)| chunk.last_used).map(|(key, _)| *key)?;
            if let Some(chunk) = by_key.remove(&least_recently_used_key) {
                self.source_bytes.set(self.source_bytes.get() - chunk.source_bytes);
                evicted_indexes.push(chunk.index);
            }
        }
        let index = self.tick();
        by_key.insert(key, Chunk { index, source_bytes, last_used: index });
        self.source_bytes.set(self.source_bytes.get() + source_bytes);
        Some((index, evicted_indexes))
    }

    /// Removes all scripts.
    pub(crate) fn clear(&self) {
        self.by_key.take();
        self.source_bytes.set(0);
    }

    fn tick(&self) -> u64 {
        self.clock.set(self.clock.get() + 1);
        self.clock.get()
    }
}

#[cfg(test)]
mod tests {
    use super::{CHUNKS_MAX, ChunkCache, SOURCE_BYTES_MAX};
    use crate::source::Sha;

    #[test]
    fn the_least_recently_used_script_is_evicted() {
        let cache = ChunkCache::default();
        let key = |number: usize| (Sha::of(&number.to_le_bytes()), false);
        let indexes: Vec<u64> =
            (0..CHUNKS_MAX).map(|number| cache.insert(key(number), 10).unwrap().0).collect();
        assert_eq!(cache.get(key(0)), Some(indexes[0]));
        assert_eq!(cache.insert(key(CHUNKS_MAX), 10).unwrap().1, [indexes[1]]);
        assert!(
            cache.get(key(0)).is_some()
                && cache.get(key(1)).is_none()
                && cache.get(key(CHUNKS_MAX)).is_some()
        );
    }

    #[test]
    fn scripts_are_evicted_when_their_total_size_exceeds_the_limit() {
        let cache = ChunkCache::default();
        let key = |number: usize| (Sha::of(&number.to_le_bytes()), false);
        assert_eq!(cache.insert(key(0), SOURCE_BYTES_MAX), None);
        for number in 0..5 {
            cache.insert(key(number), SOURCE_BYTES_MAX / 4).unwrap();
        }
        assert!(cache.get(key(0)).is_none() && cache.get(key(1)).is_some() && cache.get(key(4)).is_some());
    }
}
