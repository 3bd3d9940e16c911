//! `GYRE REPAIR STATUS`: the progress of anti-entropy, as a RESP map.

use gyre_cluster::repair::{PairState, PairStatus, RepairStatus, TransferStats};
use gyre_commands::args::number;
use gyre_protocol::Reply;
use gyre_storage::{Hlc, UnixMillis};

use crate::worker::node::Node;

/// The reply to `GYRE REPAIR STATUS`: the anti-entropy settings, the least recently verified slot, this
/// node's cumulative counters, and a map for each peer. A slot is *verified* each time anti-entropy finishes
/// comparing this node's copy of the slot with a peer's copy. The fields named `oldest-unrepaired-…` refer to
/// the slot that has gone the longest without being verified.
pub fn reply(node: &Node) -> Reply {
    let (control, now, config) = (node.control_status.load(), node.now().wall, node.config.load());
    let status = &control.repair;
    let (totals, tree_stats) = (&status.totals, node.store.tree_stats());
    let least_recently_verified = status.oldest_verified_time();
    let peer_replies = status.pairs.iter().map(|pair| describe_pair(node, pair, now));
    Reply::map([
        ("node", Reply::text(node.id.to_string())),
        ("interval-seconds", number(config.repair_interval_seconds)),
        ("rate", number(u64::from(config.repair_rate))),
        ("oldest-unrepaired-seconds", repair_age_seconds(node).map_or(Reply::Null, number)),
        (
            "oldest-unrepaired-slot",
            least_recently_verified.map_or(Reply::Null, |(_, slot)| number(u64::from(slot))),
        ),
        ("marked-slots", number(status.marked_slot_count as u64)),
        ("completed", number(totals.completed_sessions)),
        ("failed", number(totals.failed_sessions)),
        ("rows-sent", number(totals.rows_sent)),
        ("rows-received", number(totals.rows_received)),
        ("bytes-sent", number(totals.bytes_sent)),
        ("bytes-received", number(totals.bytes_received)),
        ("ranges-compared", number(totals.ranges_compared)),
        ("keys-compared", number(totals.keys_compared)),
        // During anti-entropy, a peer requests operations on this node's store. Each such operation is called
        // a step.
        ("steps-served", number(totals.steps_served)),
        ("steps-waiting", number(status.queued_step_count as u64)),
        ("orphaned-slots-handed-off", number(totals.orphaned_slots_handed_off)),
        // The state of the Merkle trees. A segment is a sixteenth of a slot, and is dirty if its digests must
        // be computed again.
        ("tree-keys", number(tree_stats.keys)),
        ("tree-bytes", number(tree_stats.bytes)),
        ("dirty-segments", number(tree_stats.dirty_segments)),
        ("peers", Reply::Array(peer_replies.collect())),
    ])
}

/// [`oldest_unrepaired_seconds`] of `node`, at the current time.
pub fn repair_age_seconds(node: &Node) -> Option<u64> {
    oldest_unrepaired_seconds(&node.control_status.load().repair, node.now().wall, node.started_at)
}

/// Seconds since the least recently verified slot was compared with a peer, or the node's uptime if that slot
/// has never been compared. `None` if this node shares no slot with a peer.
pub fn oldest_unrepaired_seconds(
    status: &RepairStatus,
    now: UnixMillis,
    started_at: UnixMillis,
) -> Option<u64> {
    status.oldest_verified_time().map(|(timestamp, _)| {
        age_seconds(timestamp, now).unwrap_or_else(|| now.0.saturating_sub(started_at.0) / 1_000)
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
    let (state, slots_done, slots_total, transferred, running_ms) = match pair.state {
        PairState::Running { completed_slots, total_slots, stats, elapsed_ms } => {
            ("running", completed_slots, total_slots, stats, elapsed_ms)
        }
        PairState::Waiting => ("waiting", 0, pair.requested_slot_count, TransferStats::default(), 0),
        PairState::PeerDown => ("down", 0, pair.requested_slot_count, TransferStats::default(), 0),
        PairState::Idle => ("idle", 0, 0, TransferStats::default(), 0),
    };
    Reply::map([
        ("id", Reply::text(pair.peer.to_string())),
        ("address", address),
        ("state", Reply::text(state)),
        ("initiator", Reply::Boolean(pair.is_initiator)),
        ("slots", number(pair.shared_slot_count as u64)),
        ("slots-done", number(slots_done as u64)),
        ("slots-total", number(slots_total as u64)),
        ("rows-received", number(transferred.rows_pulled)),
        ("rows-sent", number(transferred.rows_pushed)),
        ("running-ms", number(running_ms)),
        ("completed", number(pair.completed_sessions)),
        ("failures", number(u64::from(pair.consecutive_failures))),
        ("last-error", pair.last_error.map_or(Reply::Null, |error| Reply::text(error.to_string()))),
        ("verified-seconds-ago", pair.verified_ms_ago.map_or(Reply::Null, |ms| number(ms / 1_000))),
        (
            "oldest-unrepaired-seconds",
            age_seconds(pair.oldest_verified_time.0, now).map_or(Reply::Null, number),
        ),
    ])
}

#[cfg(test)]
mod tests {
    use gyre_cluster::node::NodeId;

    use super::*;

    fn pair(oldest_verified_at: Hlc) -> PairStatus {
        PairStatus {
            peer: NodeId(2),
            is_initiator: true,
            shared_slot_count: 1,
            requested_slot_count: 0,
            state: PairState::Idle,
            completed_sessions: 0,
            consecutive_failures: 0,
            last_error: None,
            verified_ms_ago: None,
            oldest_verified_time: (oldest_verified_at, 7),
        }
    }

    #[test]
    fn oldest_unrepaired_seconds_is_the_age_of_the_oldest_verification_or_the_uptime_if_never_verified() {
        let (now, started_at) = (UnixMillis(100_000), UnixMillis(40_000));
        let unverified_seconds_of = |timestamps: &[Hlc]| {
            let pairs = timestamps.iter().map(|&timestamp| pair(timestamp)).collect();
            oldest_unrepaired_seconds(&RepairStatus { pairs, ..RepairStatus::default() }, now, started_at)
        };
        assert_eq!(unverified_seconds_of(&[]), None);
        assert_eq!(unverified_seconds_of(&[Hlc::from_millis(90_000), Hlc::from_millis(70_000)]), Some(30));
        assert_eq!(unverified_seconds_of(&[Hlc::from_millis(90_000), Hlc::ZERO]), Some(60));
        assert_eq!(unverified_seconds_of(&[Hlc::from_millis(110_000)]), Some(0));
    }
}
