//! Detects how much memory is available, and divides the value of the `memory` setting among the caches and
//! RocksDB's memtables.

use std::fs;
use std::path::{Path, PathBuf};

use super::Config;

/// Minimum value of the `memory` setting, in bytes.
pub const MEMORY_BYTES_MIN: usize = 32 << 20;
/// The memory that a node always needs in addition to its caches and memtables, in bytes.
const FIXED_OVERHEAD_BYTES: usize = 128 << 20;
/// By default, `memory` is the available memory minus [`FIXED_OVERHEAD_BYTES`], divided by this. The
/// remaining memory is left for transient allocations (client buffers, messages, memtable flushes,
/// compactions), allocator overhead and the OS page cache.
const DEFAULT_MEMORY_DIVISOR: usize = 2;
/// Assumed physical memory if the OS does not report it, in bytes.
const ASSUMED_MACHINE_BYTES: usize = 2 << 30;
/// `memtable-size` is the amount of data that RocksDB buffers in memtables before a flush. By default it is
/// `memory` divided by this, but at most [`MEMTABLE_BYTES_MAX`].
const MEMTABLE_DIVISOR: usize = 16;
/// All memtables together take at most this many times `memtable-size`, because writes continue while earlier
/// memtables wait to be flushed.
const MEMTABLE_MEMORY_FACTOR: usize = 3;
/// Upper bound on the default `memtable-size`, in bytes. Larger memtables would slow down crash recovery
/// without speeding up writes.
const MEMTABLE_BYTES_MAX: usize = 64 << 20;
/// The size of the key filter (a Bloom filter of all stored keys) is the row cache's size divided by this.
/// The filter's memory is not part of `row-cache-size`.
const KEY_FILTER_DIVISOR: usize = 32;
/// The memory for the access statistics, which are used to choose the keys to evict, is the smaller of
/// `max-data` and `memory`, divided by this. The statistics need 8 bytes per key, so a sixteenth of the data
/// size is enough if a key and its value take at least 128 bytes on average.
const ACCESS_TRACKING_DIVISOR: usize = 16;
/// The memory budget for requests in progress is `memory` divided by this. The budget is not part of
/// `memory`, but comes on top of it.
const REQUEST_BUDGET_DIVISOR: usize = 4;
/// Minimum memory budget for requests: enough for one value as long as the default `proto-max-bulk-len` (512
/// MiB), plus headroom.
const REQUEST_BUDGET_BYTES_MIN: usize = 640 << 20;

/// The resident memory that a node may use in addition to `memory` before its row cache begins to shrink: about
/// that of an idle node.
const UNPRESSURED_OVERHEAD_BYTES: usize = 32 << 20;
/// From that point on, the row cache reaches its minimum size within `memory` divided by this, plus
/// [`PRESSURE_RANGE_BYTES_MIN`].
const PRESSURE_RANGE_DIVISOR: usize = 8;
const PRESSURE_RANGE_BYTES_MIN: usize = 16 << 20;

/// Memory available to this process, in bytes: the smaller of physical memory and the tightest limit of an
/// enclosing cgroup (a container or systemd unit).
pub fn available_bytes() -> usize {
    available_bytes_from(&|path| fs::read_to_string(path).ok())
}

/// The default `memory`, in bytes, for each node if `node_count` nodes share this machine.
pub fn default_bytes_per_node(node_count: usize) -> usize {
    let node_count = node_count.max(1);
    (available_bytes().saturating_sub(FIXED_OVERHEAD_BYTES * node_count)
        / DEFAULT_MEMORY_DIVISOR
        / node_count)
        .max(MEMORY_BYTES_MIN)
}

impl Config {
    /// Sets `memory` and the memtable and cache sizes derived from it.
    pub(super) fn set_memory(&mut self, memory: usize) {
        self.memory = memory;
        self.memtable_size = (memory / MEMTABLE_DIVISOR).min(MEMTABLE_BYTES_MAX);
        let cache_bytes = memory - MEMTABLE_MEMORY_FACTOR * self.memtable_size;
        self.block_cache_size = cache_bytes / 3;
        self.row_cache_size = cache_bytes / 3 * 2 / (1 + KEY_FILTER_DIVISOR) * KEY_FILTER_DIVISOR;
    }

    /// The memory for the per-key access statistics, in bytes. It is used only if the eviction policy needs
    /// the statistics, and is not included in `memory`.
    pub fn access_tracking_bytes(&self) -> usize {
        (self.max_data.min(self.memory) / ACCESS_TRACKING_DIVISOR).max(1 << 20)
    }

    /// The node's memory budget: the memory that scripts, transactions, large replies and HTTP uploads in
    /// progress may hold together, in bytes.
    pub fn request_budget_bytes(&self) -> usize {
        let longest_value_with_headroom = self.proto_max_bulk_len.saturating_add(self.proto_max_bulk_len / 4);
        (self.memory / REQUEST_BUDGET_DIVISOR).max(REQUEST_BUDGET_BYTES_MIN).max(longest_value_with_headroom)
    }

    /// The percentage of its size that the row cache must give up while the process has `resident_bytes`. This
    /// compensates for all memory that is not accounted for: buffers, indexes and the allocator's fragmentation.
    ///
    /// It is a proportional controller. One with an integral term would empty the cache, because the allocator
    /// returns memory only long after the eviction that has freed it.
    pub fn memory_pressure_percent(&self, resident_bytes: usize) -> usize {
        let budget_bytes = self.memory.max(self.cache_and_memtable_bytes());
        let excess_bytes =
            resident_bytes.saturating_sub(budget_bytes).saturating_sub(UNPRESSURED_OVERHEAD_BYTES);
        let range_bytes = budget_bytes / PRESSURE_RANGE_DIVISOR + PRESSURE_RANGE_BYTES_MIN;
        (excess_bytes / (range_bytes / 100)).min(100)
    }

    /// Total size limit of caches and memtables, in bytes. Equals `memory` unless one of the sizes was set
    /// explicitly. Includes the key filter (see [`KEY_FILTER_DIVISOR`]).
    pub fn cache_and_memtable_bytes(&self) -> usize {
        [
            MEMTABLE_MEMORY_FACTOR * self.memtable_size,
            self.block_cache_size,
            self.row_cache_size,
            self.row_cache_size / KEY_FILTER_DIVISOR,
        ]
        .into_iter()
        .fold(0, usize::saturating_add)
    }
}

/// Implements [`available_bytes`]. `read` returns the contents of a file; tests pass a fake.
fn available_bytes_from(read: &dyn Fn(&Path) -> Option<String>) -> usize {
    let physical_bytes = read(Path::new("/proc/meminfo")).and_then(|text| {
        let total = text.lines().find_map(|line| line.strip_prefix("MemTotal:"))?;
        total.split_whitespace().next()?.parse::<usize>().ok()?.checked_mul(1024)
    });
    let limits = limit_files(&read(Path::new("/proc/self/cgroup")).unwrap_or_default());
    // A cgroup without a limit reports "max", or a number larger than any machine's memory.
    let limits = limits.iter().filter_map(|file| read(file)?.trim().parse().ok());
    limits.chain([physical_bytes.unwrap_or(ASSUMED_MACHINE_BYTES)]).min().unwrap_or(ASSUMED_MACHINE_BYTES)
}

/// The paths of the files that hold the memory limits of this process's cgroups and of their ancestors.
/// `cgroup_list` is the text of `/proc/self/cgroup`. In a container without a cgroup namespace, that text
/// contains the host's paths, which do not exist in the container. The container's limit is still found,
/// because its own cgroup is mounted as the root cgroup, which is an ancestor of every path.
fn limit_files(cgroup_list: &str) -> Vec<PathBuf> {
    let mut files = Vec::new();
    for line in cgroup_list.lines() {
        let mut parts = line.splitn(3, ':').skip(1);
        let (Some(controllers), Some(cgroup_path)) = (parts.next(), parts.next()) else { continue };
        let (root, names): (_, &[&str]) = if controllers.is_empty() {
            ("/sys/fs/cgroup", &["memory.max", "memory.high"])
        } else if controllers.split(',').any(|controller| controller == "memory") {
            ("/sys/fs/cgroup/memory", &["memory.limit_in_bytes"])
        } else {
            continue;
        };
        for ancestor in Path::new(cgroup_path.trim_start_matches('/')).ancestors() {
            files.extend(names.iter().map(|name| Path::new(root).join(ancestor).join(name)));
        }
    }
    files
}

#[cfg(test)]
mod tests {
    use super::*;

    const MEMINFO_FILE: (&str, &str) = ("/proc/meminfo", "MemTotal:       65011712 kB\nMemFree:  1 kB\n");
    const MACHINE_BYTES: usize = 62 << 30;

    fn available_with(files: &[(&str, &str)]) -> usize {
        available_bytes_from(&|path| {
            files.iter().find(|(name, _)| Path::new(name) == path).map(|(_, text)| text.to_string())
        })
    }

    #[test]
    fn the_tightest_enclosing_cgroup_limit_applies() {
        let unlimited = "9223372036854771712\n";
        for (case, files, expected) in [
            ("no cgroup", vec![MEMINFO_FILE], MACHINE_BYTES),
            ("no information from the OS", vec![], ASSUMED_MACHINE_BYTES),
            (
                "a container, cgroup v2",
                vec![
                    MEMINFO_FILE,
                    ("/proc/self/cgroup", "0::/\n"),
                    ("/sys/fs/cgroup/memory.max", "536870912\n"),
                    ("/sys/fs/cgroup/memory.high", "max\n"),
                ],
                512 << 20,
            ),
            (
                "a systemd unit with MemoryHigh=1G, in a slice with MemoryMax=2G",
                vec![
                    MEMINFO_FILE,
                    ("/proc/self/cgroup", "0::/system.slice/gyre.service\n"),
                    ("/sys/fs/cgroup/system.slice/gyre.service/memory.max", "max\n"),
                    ("/sys/fs/cgroup/system.slice/gyre.service/memory.high", "1073741824\n"),
                    ("/sys/fs/cgroup/system.slice/memory.max", "2147483648\n"),
                ],
                1 << 30,
            ),
            (
                "a container without a cgroup namespace, cgroup v1",
                vec![
                    MEMINFO_FILE,
                    ("/proc/self/cgroup", "5:cpu,cpuacct:/docker/7f\n4:memory:/docker/7f\n0::/\n"),
                    ("/sys/fs/cgroup/memory/memory.limit_in_bytes", "268435456\n"),
                ],
                256 << 20,
            ),
            (
                "cgroup v1 without a limit",
                vec![
                    MEMINFO_FILE,
                    ("/proc/self/cgroup", "4:memory:/user\n"),
                    ("/sys/fs/cgroup/memory/user/memory.limit_in_bytes", unlimited),
                    ("/sys/fs/cgroup/memory/memory.limit_in_bytes", unlimited),
                ],
                MACHINE_BYTES,
            ),
        ] {
            assert_eq!(available_with(&files), expected, "{case}");
        }
    }

    #[test]
    fn the_derived_sizes_add_up_to_the_memory_setting() {
        for memory in [MEMORY_BYTES_MIN, 256 << 20, 1 << 30, 32 << 30, 1 << 40] {
            let mut config = Config::default();
            config.set_memory(memory);
            let total = config.cache_and_memtable_bytes();
            assert!(total <= memory && total > memory - (1 << 20), "{memory}: {total}");
        }
    }

    #[test]
    fn the_pressure_begins_above_the_memory_setting_and_peaks_below_the_documented_limit() {
        for memory in [MEMORY_BYTES_MIN, 256 << 20, 32 << 30] {
            let mut config = Config::default();
            config.set_memory(memory);
            let resident =
                [0, memory + (32 << 20), memory + memory / 16 + (40 << 20), memory + memory / 4 + (48 << 20)];
            assert_eq!(resident.map(|bytes| config.memory_pressure_percent(bytes)), [0, 0, 50, 100]);
        }
    }

    #[test]
    fn nodes_on_one_machine_share_its_memory() {
        assert!(
            default_bytes_per_node(1) <= available_bytes() / 2
                || default_bytes_per_node(1) == MEMORY_BYTES_MIN
        );
        assert!(3 * default_bytes_per_node(3) <= default_bytes_per_node(1).max(3 * MEMORY_BYTES_MIN));
    }
}
