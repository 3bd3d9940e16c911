//! A node's in-memory cache of script texts, by SHA-1.

use gyre_scripting::{ScriptSource, Sha};
use gyre_storage::Hlc;
use lru::LruCache;

/// The maximum number of scripts from EVAL that a node caches. Redis 7.4 has the
/// same limit.
pub const EVAL_SCRIPTS_MAX: usize = 500;
/// The maximum total size of the scripts in each of the cache's two partitions. One partition holds the
/// scripts that clients sent with EVAL, and the other holds those that they sent with SCRIPT LOAD.
const PARTITION_BYTES_MAX: usize = 64 << 20;

/// The command with which a client sent a script.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Provenance {
    /// EVAL. The script exists only in the caches of nodes, and is lost once all of those caches have evicted
    /// it.
    Eval,
    /// SCRIPT LOAD. The script is stored in the cluster as a replicated key, so a node that has evicted it
    /// from its cache can read it again.
    ScriptLoad,
}

/// An LRU cache of scripts that have compiled successfully, with one partition for each [`Provenance`].
#[derive(Default)]
pub struct ScriptCache {
    from_eval: Partition,
    from_script_load: Partition,
    /// The time of the latest SCRIPT FLUSH that has been applied to this cache.
    flushed_at: Hlc,
    /// How many scripts from EVAL have been evicted.
    evictions: u64,
}

/// The cached scripts of one [`Provenance`], and their total size.
struct Partition {
    sources: LruCache<Sha, ScriptSource>,
    bytes: usize,
}

impl ScriptCache {
    /// Applies the SCRIPT FLUSH that ran at the time `flushed_at` by emptying the cache. Does nothing if that
    /// flush or a later one has already been applied.
    pub fn apply_flush(&mut self, flushed_at: Hlc) {
        if self.flushed_at < flushed_at {
            *self = ScriptCache { flushed_at, evictions: self.evictions, ..ScriptCache::default() };
        }
    }

    /// The time of the latest SCRIPT FLUSH that has been applied to this cache.
    pub fn flushed_at(&self) -> Hlc {
        self.flushed_at
    }

    /// Returns the script whose SHA-1 is `sha`, and marks it as the most recently used one.
    pub fn get(&mut self, sha: Sha) -> Option<ScriptSource> {
        self.from_script_load.sources.get(&sha).or_else(|| self.from_eval.sources.get(&sha)).cloned()
    }

    /// Adds `source`. `flushed_at` is the time of the latest SCRIPT FLUSH that was known when the caller
    /// obtained the script. If the cache has applied a later flush, the script is not added, because that
    /// flush has deleted it.
    pub fn insert(&mut self, source: &ScriptSource, provenance: Provenance, flushed_at: Hlc) {
        self.apply_flush(flushed_at);
        match provenance {
            _ if flushed_at < self.flushed_at => {}
            Provenance::Eval if self.from_script_load.sources.contains(&source.sha()) => {}
            Provenance::Eval => self.evictions += self.from_eval.insert(source, EVAL_SCRIPTS_MAX),
            Provenance::ScriptLoad => {
                self.from_eval.remove(source.sha());
                self.from_script_load.insert(source, usize::MAX);
            }
        }
    }

    /// The number of cached scripts.
    pub fn len(&self) -> usize {
        self.from_eval.sources.len() + self.from_script_load.sources.len()
    }

    /// How many scripts from EVAL have been evicted since the node started.
    pub fn evictions(&self) -> u64 {
        self.evictions
    }
}

impl Default for Partition {
    fn default() -> Partition {
        Partition { sources: LruCache::unbounded(), bytes: 0 }
    }
}

impl Partition {
    /// Adds `source`, and returns the number of scripts evicted to stay within `count_max` and
    /// [`PARTITION_BYTES_MAX`].
    fn insert(&mut self, source: &ScriptSource, count_max: usize) -> u64 {
        if self.sources.put(source.sha(), source.clone()).is_none() {
            self.bytes += size_bytes(source);
        }
        let mut evicted_count = 0;
        while (self.sources.len() > count_max || self.bytes > PARTITION_BYTES_MAX)
            && let Some((_, oldest)) = self.sources.pop_lru()
        {
            self.bytes -= size_bytes(&oldest);
            evicted_count += 1;
        }
        evicted_count
    }

    fn remove(&mut self, sha: Sha) {
        self.bytes -= self.sources.pop(&sha).as_ref().map_or(0, size_bytes);
    }
}

/// The approximate memory usage of a cached script, in bytes.
fn size_bytes(source: &ScriptSource) -> usize {
    const ENTRY_BYTES: usize = 128;
    source.text().len() + ENTRY_BYTES
}

#[cfg(test)]
mod tests {
    use super::*;

    fn script(number: usize, padding_bytes: usize) -> ScriptSource {
        ScriptSource::new(format!("return {number}{}", " ".repeat(padding_bytes)).into_bytes())
    }

    #[test]
    fn a_script_from_eval_evicts_the_least_recently_used_one_but_never_one_from_script_load() {
        let mut cache = ScriptCache::default();
        let (loaded_script, recently_used, unused) = (script(0, 0), script(1, 0), script(2, 0));
        cache.insert(&loaded_script, Provenance::Eval, Hlc(0));
        cache.insert(&loaded_script, Provenance::ScriptLoad, Hlc(0));
        for number in 1..=EVAL_SCRIPTS_MAX + 1 {
            cache.insert(&script(number, 0), Provenance::Eval, Hlc(0));
            assert_eq!(cache.get(recently_used.sha()).as_ref(), Some(&recently_used));
        }
        assert_eq!((cache.len(), cache.evictions()), (EVAL_SCRIPTS_MAX + 1, 1));
        assert_eq!((cache.get(unused.sha()), cache.get(loaded_script.sha())), (None, Some(loaded_script)));
    }

    #[test]
    fn the_total_size_of_a_partition_is_bounded() {
        let mut cache = ScriptCache::default();
        (0..5).for_each(|number| {
            cache.insert(&script(number, PARTITION_BYTES_MAX / 4), Provenance::Eval, Hlc(0));
        });
        assert_eq!(cache.len(), 3);
    }

    #[test]
    fn a_script_obtained_before_a_flush_is_not_cached_after_it() {
        let mut cache = ScriptCache::default();
        cache.insert(&script(0, 0), Provenance::ScriptLoad, Hlc(0));
        cache.apply_flush(Hlc(5));
        cache.insert(&script(1, 0), Provenance::Eval, Hlc(4));
        assert_eq!(cache.len(), 0);
    }
}
