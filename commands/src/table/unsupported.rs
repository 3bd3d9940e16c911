//! Specific errors for Redis subcommands that Gyre does not support. Where possible, the error tells the user
//! why, or what to use instead.

use gyre_protocol::{Args, Reply};

use crate::args::is_keyword;

const CLUSTER_MANAGEMENT_ERROR: &str = "ERR CLUSTER slots are assigned automatically (see GYRE RING). To add a node, start it with the \
                             same --seeds; to remove one, use gyre decommission or gyre remove";
const NODE_ROLE_ERROR: &str = "ERR nodes have no master or replica role: every replica of a key accepts reads and writes, and failover is automatic";
const MAINT_NOTIFICATIONS_ERROR: &str =
    "ERR CLIENT MAINT_NOTIFICATIONS is not supported by this version of Gyre";
const SCRIPT_DEBUG_ERROR: &str =
    "ERR SCRIPT DEBUG is not supported: use redis.log to write to the node's log";

/// Each entry holds the container (the command that the subcommand belongs to), the subcommand, and the error
/// message.
const UNSUPPORTED: &[(&str, &str, &str)] = &[
    ("CLIENT", "MAINT_NOTIFICATIONS", MAINT_NOTIFICATIONS_ERROR),
    ("CLUSTER", "ADDSLOTS", CLUSTER_MANAGEMENT_ERROR),
    ("CLUSTER", "ADDSLOTSRANGE", CLUSTER_MANAGEMENT_ERROR),
    ("CLUSTER", "BUMPEPOCH", CLUSTER_MANAGEMENT_ERROR),
    ("CLUSTER", "DELSLOTS", CLUSTER_MANAGEMENT_ERROR),
    ("CLUSTER", "DELSLOTSRANGE", CLUSTER_MANAGEMENT_ERROR),
    ("CLUSTER", "FAILOVER", NODE_ROLE_ERROR),
    ("CLUSTER", "FLUSHSLOTS", CLUSTER_MANAGEMENT_ERROR),
    ("CLUSTER", "FORGET", CLUSTER_MANAGEMENT_ERROR),
    ("CLUSTER", "MEET", CLUSTER_MANAGEMENT_ERROR),
    ("CLUSTER", "REPLICATE", NODE_ROLE_ERROR),
    ("CLUSTER", "RESET", CLUSTER_MANAGEMENT_ERROR),
    ("CLUSTER", "SAVECONFIG", CLUSTER_MANAGEMENT_ERROR),
    ("CLUSTER", "SET-CONFIG-EPOCH", CLUSTER_MANAGEMENT_ERROR),
    ("CLUSTER", "SETSLOT", CLUSTER_MANAGEMENT_ERROR),
    ("SCRIPT", "DEBUG", SCRIPT_DEBUG_ERROR),
];

/// The specific error for a request that names an unsupported subcommand; `None` if the subcommand is simply
/// unknown.
pub(super) fn specific_error(args: Args<'_>) -> Option<Reply> {
    let (container, subcommand) = (args.arg(0), args.arg(1));
    let entry = UNSUPPORTED.iter().find(|(known_container, known_subcommand, _)| {
        is_keyword(container, known_container) && is_keyword(subcommand, known_subcommand)
    });
    entry.map(|(_, _, text)| Reply::error(*text))
}

/// Features of Redis that are out of scope, each with its commands. A name that ends with a dot is a prefix.
const UNSUPPORTED_FEATURES: &[(&str, &str)] = &[
    ("search", "ft."),
    ("time series", "ts."),
    ("probabilistic types other than Bloom filters and HyperLogLog", "cf. cms. topk. tdigest."),
    (
        "vector sets",
        "vadd vcard vdim vemb vgetattr vinfo vismember vlinks vrandmember vrange vrem vsetattr vsim",
    ),
    (
        "arrays",
        "arcount ardel ardelrange arget argetrange argrep arinfo arinsert arlastitems arlen armget armset arnext arop arring arscan arseek arset",
    ),
    ("swapping databases, which cannot be atomic across nodes", "swapdb"),
];

/// The unsupported feature that the command `name` belongs to.
pub(super) fn feature_of(name: &[u8]) -> Option<&'static str> {
    let prefix = name.split_inclusive(|byte| *byte == b'.').next()?;
    UNSUPPORTED_FEATURES
        .iter()
        .find(|(_, names)| names.split(' ').any(|known| is_keyword(prefix, known)))
        .map(|(feature, _)| *feature)
}

#[cfg(test)]
mod tests {
    use gyre_protocol::OwnedArgs;

    use super::*;
    use crate::table::{lookup, resolve};

    #[test]
    fn each_unsupported_subcommand_gets_its_specific_error() {
        for (container, subcommand, text) in UNSUPPORTED {
            let args: OwnedArgs = [container, subcommand].into_iter().collect();
            assert!(lookup(container.as_bytes()).is_some(), "{container}");
            assert_eq!(resolve(args.args()).err(), Some(Reply::error(*text)), "{container} {subcommand}");
        }
    }

    #[test]
    fn an_unknown_subcommand_gets_no_specific_error() {
        let args: OwnedArgs = ["CLUSTER", "FOO"].into_iter().collect();
        assert_eq!(specific_error(args.args()), None);
    }
}
