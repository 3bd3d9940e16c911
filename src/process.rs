//! Memory and CPU statistics of this process, from Linux's `/proc`. A value that cannot be read is 0. On
//! operating systems other than Linux, all values are 0.

use std::ffi::CStr;
use std::fs;
use std::ptr::null_mut;

/// Clock ticks per second in `/proc/self/stat`: `USER_HZ`, which is 100 on all current Linux architectures.
const TICKS_PER_SECOND: u64 = 100;

/// A snapshot of the process's resource usage.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ProcessStats {
    /// Memory in use, in bytes (resident set).
    pub resident_bytes: u64,
    /// The peak resident set size, in bytes.
    pub resident_peak_bytes: u64,
    /// CPU time in user mode, in milliseconds.
    pub user_millis: u64,
    /// CPU time in the kernel, in milliseconds.
    pub system_millis: u64,
    /// The total memory of the machine, in bytes.
    pub machine_memory_bytes: u64,
    /// The version of the Linux kernel.
    pub kernel_version: String,
}

impl ProcessStats {
    /// Reads the current statistics of this process.
    pub fn read() -> ProcessStats {
        let read_file = |path: &str| fs::read_to_string(path).unwrap_or_default();
        let status = read_file("/proc/self/status");
        let (user_millis, system_millis) = cpu_millis(&read_file("/proc/self/stat"));
        ProcessStats {
            resident_bytes: kib_field(&status, "VmRSS:"),
            resident_peak_bytes: kib_field(&status, "VmHWM:"),
            user_millis,
            system_millis,
            machine_memory_bytes: kib_field(&read_file("/proc/meminfo"), "MemTotal:"),
            kernel_version: read_file("/proc/sys/kernel/osrelease").trim().to_string(),
        }
    }
}

/// Like [`ProcessStats::resident_bytes`], without reading the other statistics.
pub fn resident_bytes() -> u64 {
    kib_field(&fs::read_to_string("/proc/self/status").unwrap_or_default(), "VmRSS:")
}

/// Makes the allocator return its free pages to the operating system now, instead of over the next second.
pub fn release_free_memory() {
    // Arena 4096 (`MALLCTL_ARENAS_ALL`) stands for all arenas.
    const PURGE: &CStr = c"arena.4096.purge";
    #[expect(unsafe_code, reason = "tikv-jemalloc-ctl has no safe wrapper for this control")]
    // SAFETY: The name is a C string. The control is thread-safe, and neither reads nor writes a value.
    let status = unsafe { tikv_jemalloc_sys::mallctl(PURGE.as_ptr(), null_mut(), null_mut(), null_mut(), 0) };
    debug_assert_eq!(status, 0, "jemalloc has the control {PURGE:?}");
}

/// The value of the field `name` in bytes, from a `text` whose lines have the form `name  number kB`.
fn kib_field(text: &str, name: &str) -> u64 {
    let value = text.lines().find_map(|line| line.strip_prefix(name));
    let number = value.and_then(|value| value.split_whitespace().next()?.parse::<u64>().ok());
    number.unwrap_or(0).saturating_mul(1024)
}

/// The user and system CPU time in milliseconds, from fields 14 and 15 of `/proc/self/stat` (see proc(5)).
/// Field 2, the process name in parentheses, may itself contain spaces and parentheses.
fn cpu_millis(stat: &str) -> (u64, u64) {
    let after_name = stat.rsplit_once(')').map_or("", |(_, rest)| rest);
    let mut fields = after_name.split_whitespace().skip(11);
    let mut next_field_millis =
        || fields.next().and_then(|ticks| ticks.parse::<u64>().ok()).unwrap_or(0) * 1000 / TICKS_PER_SECOND;
    (next_field_millis(), next_field_millis())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_memory_field_is_converted_from_kibibytes_to_bytes() {
        let status = "Name:\tgyre\nVmHWM:\t    2048 kB\nVmRSS:\t    1024 kB\n";
        assert_eq!(kib_field(status, "VmRSS:"), 1 << 20);
        assert_eq!(kib_field(status, "VmHWM:"), 2 << 20);
        assert_eq!(kib_field(status, "VmSwap:"), 0);
    }

    #[test]
    fn cpu_time_is_parsed_even_if_the_process_name_contains_parentheses() {
        let stat = "7 (a) b) S 1 7 7 0 -1 4194560 100 0 0 0 123 45 0 0 20 0 1 0";
        assert_eq!(cpu_millis(stat), (1230, 450));
        assert_eq!(cpu_millis(""), (0, 0));
    }

    #[test]
    fn the_memory_statistics_of_this_process_are_plausible() {
        if cfg!(target_os = "linux") {
            let process = ProcessStats::read();
            assert!(process.resident_bytes > 0 && process.resident_peak_bytes >= process.resident_bytes);
            assert!(process.machine_memory_bytes > process.resident_bytes);
        }
    }
}
