//! Specific errors for Redis subcommands that Gyre does not support. Where possible, the error tells the user
//! why, or what to use instead.

use gyre_protocol::{Args, Reply};

use crate::client::commands::args::is;

const NO_MANAGEMENT: &str = "ERR CLUSTER slots and members are managed automatically: nodes started with the same --seeds \
                             form one ring, which assigns slots to nodes; see GYRE STATUS and GYRE RING";
const NO_FAILOVER: &str = "ERR nodes have no master or replica role: every replica of a key accepts reads and writes, and failover is automatic";
const NO_PAUSE: &str =
    "ERR CLIENT PAUSE is not supported: it would pause one node and leave the others running";
const NO_MAINTENANCE: &str = "ERR CLIENT MAINT_NOTIFICATIONS is not supported by this version of Gyre";
const NO_FUNCTION_DUMP: &str =
    "ERR FUNCTION DUMP and RESTORE are not supported: use FUNCTION LIST WITHCODE and FUNCTION LOAD";
const NO_DEBUGGER: &str = "ERR SCRIPT DEBUG is not supported: use redis.log to write to the node's log";

/// Each entry holds the container (the command that the subcommand belongs to), the subcommand, and the error
/// message.
const UNSUPPORTED: &[(&str, &str, &str)] = &[
    ("CLIENT", "MAINT_NOTIFICATIONS", NO_MAINTENANCE),
    ("CLIENT", "PAUSE", NO_PAUSE),
    ("CLUSTER", "ADDSLOTS", NO_MANAGEMENT),
    ("CLUSTER", "ADDSLOTSRANGE", NO_MANAGEMENT),
    ("CLUSTER", "BUMPEPOCH", NO_MANAGEMENT),
    ("CLUSTER", "DELSLOTS", NO_MANAGEMENT),
    ("CLUSTER", "DELSLOTSRANGE", NO_MANAGEMENT),
    ("CLUSTER", "FAILOVER", NO_FAILOVER),
    ("CLUSTER", "FLUSHSLOTS", NO_MANAGEMENT),
    ("CLUSTER", "FORGET", NO_MANAGEMENT),
    ("CLUSTER", "MEET", NO_MANAGEMENT),
    ("CLUSTER", "REPLICATE", NO_FAILOVER),
    ("CLUSTER", "RESET", NO_MANAGEMENT),
    ("CLUSTER", "SAVECONFIG", NO_MANAGEMENT),
    ("CLUSTER", "SET-CONFIG-EPOCH", NO_MANAGEMENT),
    ("CLUSTER", "SETSLOT", NO_MANAGEMENT),
    ("FUNCTION", "DUMP", NO_FUNCTION_DUMP),
    ("FUNCTION", "RESTORE", NO_FUNCTION_DUMP),
    ("SCRIPT", "DEBUG", NO_DEBUGGER),
];

/// The specific error for a request that names an unsupported subcommand; `None` if the subcommand is simply
/// unknown.
pub fn explain(args: Args<'_>) -> Option<Reply> {
    let (container, subcommand) = (args.arg(0), args.arg(1));
    let found = UNSUPPORTED.iter().find(|(known_container, known_subcommand, _)| {
        is(container, known_container) && is(subcommand, known_subcommand)
    });
    found.map(|(_, _, text)| Reply::error(*text))
}

#[cfg(test)]
mod tests {
    use gyre_protocol::OwnedArgs;

    use super::*;
    use crate::client::table::{lookup, resolve};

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
        assert_eq!(explain(args.args()), None);
    }
}
