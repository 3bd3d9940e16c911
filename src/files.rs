//! Divides the process's file descriptors between client connections and the store.
//!
//! Each client connection uses one file descriptor. If clients took all descriptors, the store could not open
//! its SST files (RocksDB's data files), and after one such failure the store stays closed until a restart.
//! Clients and the store therefore get separate budgets, and excess clients are rejected.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// Descriptors reserved for peer connections, listeners, logs, pipes and timers.
const RESERVED_DESCRIPTORS: usize = 256;
/// Minimum number of descriptors reserved for the store's SST files.
const SST_FILES_MIN: usize = 256;

/// The descriptor budgets of clients and of the store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DescriptorBudget {
    /// Maximum number of client connections.
    pub clients: usize,
    /// Maximum number of SST files open at once.
    pub sst_files: usize,
}

/// Divides the `open_file_limit` descriptors that the process may have open. [`RESERVED_DESCRIPTORS`] and
/// [`SST_FILES_MIN`] are set aside first. Of the remainder, clients get up to `maxclients`, HTTP connections
/// get [a quarter as many](http_connections_max) as the clients, and the store gets whatever is left, in
/// addition to its minimum.
pub fn divide_descriptors(open_file_limit: usize, maxclients: usize) -> DescriptorBudget {
    let unreserved_descriptors = open_file_limit.saturating_sub(RESERVED_DESCRIPTORS + SST_FILES_MIN);
    let clients =
        maxclients.min(unreserved_descriptors - http_connections_max(unreserved_descriptors)).max(1);
    DescriptorBudget {
        clients,
        sst_files: SST_FILES_MIN
            + unreserved_descriptors.saturating_sub(clients + http_connections_max(clients)),
    }
}

/// The HTTP connection limit for a given client limit. The limits are separate, so that HTTP connections
/// cannot use up the descriptors of Redis clients, or the other way around.
pub fn http_connections_max(clients: usize) -> usize {
    clients / 4
}

/// Raises the soft open file limit to the hard limit, and returns the limit in effect.
pub fn raise_open_file_limit() -> usize {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    // `setrlimit` fails only if a sandbox forbids the call. The old limit then remains in effect.
    let is_raised = setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }).is_ok();
    let limit = if is_raised { maximum } else { current };
    limit.and_then(|files| usize::try_from(files).ok()).unwrap_or(usize::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_unreserved_descriptors_are_divided_between_clients_and_the_store() {
        for (open_file_limit, maxclients, clients, sst_files) in [
            (20_000, 10_000, 10_000, 7_244),
            (1_024, 10_000, 384, 288),
            (1_024, 100, 100, 643),
            (64, 10_000, 1, 256),
        ] {
            assert_eq!(
                divide_descriptors(open_file_limit, maxclients),
                DescriptorBudget { clients, sst_files },
                "open file limit {open_file_limit}, maxclients {maxclients}"
            );
        }
    }

    #[test]
    fn the_soft_limit_is_raised_to_the_hard_limit() {
        let limit = raise_open_file_limit();
        let limits = getrlimit(Resource::Nofile);
        assert_eq!(limits.current, limits.maximum);
        assert!(limit >= 64);
    }
}
