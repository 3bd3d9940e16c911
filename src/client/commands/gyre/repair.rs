//! `GYRE REPAIR STATUS`: the progress of anti-entropy, as a RESP map.

use gyre_cluster::repair::{PairState, PairStatus, RepairStatus, TransferStats};
use gyre_protocol::Reply;
use gyre_storage::{Hlc, UnixMillis};

use crate::client::commands::args::number;
use crate::worker::node::Node;

/// The reply to `GYRE REPAIR STATUS`: the anti-entropy settings, the least recently verified slot, this
/// node's cumulative counters, and a map for each peer. A slot is *verified* each time anti-entropy finishes
/// comparing this node's copy of the slot with a peer's copy. The fields named `oldest-unverified-…` refer to
/// the slot that has gone the longest without being verified.
pub fn reply(node: &Node) -> Reply {
    let (control, now, config) = (node.control.load(), node.now().wall, node.config.load());
    let status = &control.repair;
    let (totals, tree) = (&status.totals, node.store.tree_stats());
    let oldest = status.oldest();
    let pairs = status.pairs.iter().map(|pair| describe_pair(node, pair, now));
    Reply::map([
        ("node", Reply::text(node.id.to_string())),
        ("interval-seconds", number(config.repair_interval_seconds)),
        ("rate", number(u64::from(config.repair_rate))),
        (
            "oldest-unverified-seconds",
            oldest_unverified_seconds(status, now, node.started_at).map_or(Reply::Null, number),
        ),
        ("oldest-unverified-slot", oldest.map_or(Reply::Null, |(_, slot)| number(u64::from(slot)))),
        ("marked-slots", number(status.marked as u64)),
        ("completed", number(totals.completed)),
        ("failed", number(totals.failed)),
        ("rows-sent", number(totals.rows_sent)),
        ("rows-received", number(totals.rows_received)),
        ("bytes-sent", number(totals.bytes_sent)),
        ("bytes-received", number(totals.bytes_received)),
        ("ranges-compared", number(totals.ranges_compared)),
        ("keys-compared", number(totals.keys_compared)),
        // During anti-entropy, a peer requests operations on this node's store. Each such operation is called
        // a step.
        ("steps-served", number(totals.steps_served)),
        ("steps-waiting", number(status.waiting as u64)),
        ("orphaned-slots-handed-off", number(totals.orphaned_slots)),
        // The state of the Merkle trees. A segment is a sixteenth of a slot, and is dirty if its digests must
        // be computed again.
        ("tree-keys", number(tree.keys)),
        ("tree-bytes", number(tree.bytes)),
        ("dirty-segments", number(tree.dirty_segments)),
        ("peers", Reply::Array(pairs.collect())),
    ])
}

/// Seconds since the least recently verified slot was compared with a peer, or the node's uptime if that slot
/// has never been compared. `None` if this node shares no slot with a peer.
pub fn oldest_unverified_seconds(status: &RepairStatus, now: UnixMillis, started: UnixMillis) -> Option<u64> {
    status.oldest().map(|(timestamp, _)| {
        age_seconds(timestamp, now).unwrap_or_else(|| now.0.saturating_sub(started.0) / 1_000)
    })
}

/// Seconds since `timestamp`; `None` if it is zero, which means "never".
fn age_seconds(timestamp: Hlc, now: UnixMillis) -> Option<u64> {
    (timestamp > Hlc::ZERO).then(|| now.0.saturating_sub(timestamp.millis()) / 1_000)
}

/// The status of anti-entropy between this node and one peer.
fn describe_pair(node: &Node, pair: &PairStatus, now: UnixMillis) -> Reply {
    let topology = node.topology.load();
    let member = (**topology).as_ref().and_then(|topology| topology.members.get(&pair.peer));
    let address = member.map_or(Reply::Null, |member| Reply::text(member.client_addr.to_string()));
    let (state, done, total, transferred, running_ms) = match pair.state {
        PairState::Running { done, total, stats: transferred, elapsed_ms: running_ms } => {
            ("running", done, total, transferred, running_ms)
        }
        PairState::Waiting => ("waiting", 0, pair.requested_slots, TransferStats::default(), 0),
        PairState::Down => ("down", 0, pair.requested_slots, TransferStats::default(), 0),
        PairState::Idle => ("idle", 0, 0, TransferStats::default(), 0),
    };
    Reply::map([
        ("id", Reply::text(pair.peer.to_string())),
        ("address", address),
        ("state", Reply::text(state)),
        ("initiator", Reply::Boolean(pair.is_initiator)),
        ("slots", number(pair.slots as u64)),
        ("slots-done", number(done as u64)),
        ("slots-total", number(total as u64)),
        ("rows-pulled", number(transferred.rows_pulled)),
        ("rows-pushed", number(transferred.rows_pushed)),
        ("running-ms", number(running_ms)),
        ("completed", number(pair.completed)),
        ("failures", number(u64::from(pair.failures))),
        ("last-error", pair.error.map_or(Reply::Null, |error| Reply::text(error.to_string()))),
        ("verified-seconds-ago", pair.verified_ms_ago.map_or(Reply::Null, |ms| number(ms / 1_000))),
        ("oldest-unverified-seconds", age_seconds(pair.oldest.0, now).map_or(Reply::Null, number)),
    ])
}

#[cfg(test)]
mod tests {
    use gyre_cluster::node::NodeId;

    use super::*;

    fn pair(oldest: Hlc) -> PairStatus {
        PairStatus {
            peer: NodeId(2),
            is_initiator: true,
            slots: 1,
            requested_slots: 0,
            state: PairState::Idle,
            completed: 0,
            failures: 0,
            error: None,
            verified_ms_ago: None,
            oldest: (oldest, 7),
        }
    }

    #[test]
    fn oldest_unverified_seconds_is_the_age_of_the_oldest_verification_or_the_uptime_if_never_verified() {
        let (now, started) = (UnixMillis(100_000), UnixMillis(40_000));
        let oldest_of = |timestamps: &[Hlc]| {
            let pairs = timestamps.iter().map(|&timestamp| pair(timestamp)).collect();
            oldest_unverified_seconds(&RepairStatus { pairs, ..RepairStatus::default() }, now, started)
        };
        assert_eq!(oldest_of(&[]), None);
        assert_eq!(oldest_of(&[Hlc::from_millis(90_000), Hlc::from_millis(70_000)]), Some(30));
        assert_eq!(oldest_of(&[Hlc::from_millis(90_000), Hlc::ZERO]), Some(60));
        assert_eq!(oldest_of(&[Hlc::from_millis(110_000)]), Some(0));
    }
}
