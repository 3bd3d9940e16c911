//! The `GYRE` subcommands: this node's view of the cluster ([`status`]), key placement, anti-entropy, ring
//! transitions, compaction and backups.

pub mod backup;
pub mod hotkeys;
pub mod repair;
pub mod status;
pub mod tombstone_gc;
pub mod topology;

use gyre_cluster::control::ControlInput;
use gyre_cluster::node::NodeId;
use gyre_cluster::repair::RepairMode;
use gyre_cluster::ring::Ring;
use gyre_cluster::topology::Topology;
use gyre_commands::args::{is_keyword, number, parse_text};
use gyre_commands::{CommandError, CommandResult};
use gyre_protocol::{Args, Reply};
use gyre_storage::key::slot_of;
use gyre_storage::{SLOTS, SlotRange, SlotSet};

use super::replicas::node_fields;
use crate::worker::node::Node;

pub use topology::topology;

/// `GYRE RING [KEY key]`: the whole ring, or the placement of one key.
pub fn ring(node: &Node, args: Args<'_>) -> CommandResult {
    match (args.len(), args.arg(2)) {
        (2, _) => Ok(status::ring(node)),
        (4, option) if is_keyword(option, "KEY") => {
            let (ring, topology) = (node.ring(), node.topology.load());
            let is_up = |id| node.peers.is_up(id);
            Ok(key_placement(args.arg(3), &ring, (**topology).as_ref(), is_up))
        }
        _ => Err(CommandError::SYNTAX),
    }
}

/// `GYRE REPAIR` starts anti-entropy between this node and its peers. `GYRE REPAIR ALL` starts it on all
/// nodes, and `GYRE REPAIR SLOT n` starts it among the replicas of one slot. `GYRE REPAIR STATUS` reports the
/// progress. With a final `FULL`, the repair reads all rows instead of the recent changes.
pub fn repair(node: &Node, args: Args<'_>) -> CommandResult {
    let is_full = args.len() > 2 && is_keyword(args.arg(args.len() - 1), "FULL");
    let slots = match (args.len() - usize::from(is_full), args.arg(2)) {
        (2, _) => None,
        (3, option) if is_keyword(option, "STATUS") && !is_full => return Ok(repair::reply(node)),
        (3, option) if is_keyword(option, "ALL") => Some(SlotSet::all()),
        (4, option) if is_keyword(option, "SLOT") => {
            let slot = parse_text::<u16>(args.arg(3));
            let slot = slot.filter(|slot| *slot < SLOTS).ok_or(CommandError::text("ERR Invalid slot"))?;
            Some(SlotSet::from_ranges(&[SlotRange { first: slot, last: slot }]))
        }
        _ => return Err(CommandError::SYNTAX),
    };
    let mode = if is_full { RepairMode::Full } else { RepairMode::Incremental };
    node.notify_control(ControlInput::Repair { slots, mode });
    Ok(Reply::Ok)
}

/// `GYRE COMPACT` starts a compaction of this node's store. `GYRE COMPACT STATUS` reports the progress of the most
/// recent one.
pub fn compact(node: &Node, args: Args<'_>) -> CommandResult {
    match args.len() {
        2 => node.reclaimer.request_compaction(),
        3 if is_keyword(args.arg(2), "STATUS") => return Ok(compaction_status(node)),
        _ => return Err(CommandError::SYNTAX),
    }
    Ok(Reply::Ok)
}

fn compaction_status(node: &Node) -> Reply {
    let status = node.reclaimer.status();
    let (state, error) = match status.result {
        None => (if status.is_running { "running" } else { "none" }, Reply::Null),
        Some(Ok(())) => ("done", Reply::Null),
        Some(Err(error)) => ("failed", Reply::text(error.to_string())),
    };
    Reply::map([
        ("node", Reply::text(node.id.to_string())),
        ("state", Reply::text(state)),
        ("total-bytes", number(status.total_bytes)),
        ("done-bytes", number(status.done_bytes)),
        ("disk-bytes", number(node.store.stats().engine.table_bytes)),
        ("error", error),
    ])
}

/// The slot of `key`, and the key's replicas in preference list order.
fn key_placement(
    key: &[u8],
    ring: &Ring,
    topology: Option<&Topology>,
    is_up: impl Fn(NodeId) -> bool,
) -> Reply {
    let slot = slot_of(key);
    let describe_replica = |id: &NodeId| Reply::map(node_fields(*id, topology, is_up(*id)));
    Reply::map([
        ("key", Reply::bulk(key)),
        ("slot", Reply::Integer(slot.into())),
        ("replicas", Reply::Array(ring.replicas(slot).iter().map(describe_replica).collect())),
    ])
}

#[cfg(test)]
mod tests {
    use gyre_cluster::ring::RingMember;

    use super::*;

    #[test]
    fn key_placement_reports_the_slot_and_the_preference_list_of_a_key() {
        let members: Vec<RingMember> = (1..=4).map(|id| RingMember::new(NodeId(id), 150)).collect();
        let ring = Ring::build(&members, 3);
        let reply = key_placement(b"{a}b", &ring, None, |id| id.0 != 2);
        let Reply::Map(pairs) = reply else { panic!("expected a map") };
        assert_eq!(pairs[1].1, Reply::Integer(15495));
        let expected = ring.replicas(15495).iter().map(|id| {
            Reply::map([
                ("id", Reply::text(id.to_string())),
                ("address", Reply::text("")),
                ("up", Reply::Boolean(id.0 != 2)),
            ])
        });
        assert_eq!(pairs[2].1, Reply::Array(expected.collect()));
    }
}
