//! The tombstone GC fields of `GYRE STATUS`.

use gyre_cluster::node::NodeId;
use gyre_commands::args::number;
use gyre_protocol::Reply;
use gyre_storage::Hlc;

use crate::worker::node::Node;

/// The age of the oldest GC watermark of this node's slots, in seconds; `None` if one of the slots has no
/// watermark yet.
pub fn gc_watermark_age_seconds(node: &Node) -> Option<u64> {
    let oldest_watermark = node.control_status.load().gc.oldest_watermark;
    let age_ms = node.now().wall.0.saturating_sub(oldest_watermark.millis());
    (oldest_watermark > Hlc::ZERO).then_some(age_ms / 1_000)
}

/// Returns four fields: the age of the oldest GC watermark, the nodes that block tombstone GC, the number of
/// deleted keys whose tombstones this node has purged since it started, and the grace period
/// (`tombstone-grace`).
pub fn status_fields(node: &Node) -> [(&'static str, Reply); 4] {
    let control = node.control_status.load();
    let status = &control.gc;
    let topology = node.topology.load();
    let address_or_id = |id: &NodeId| {
        let member = (**topology).as_ref().and_then(|topology| topology.members.get(id));
        Reply::text(member.map_or_else(|| id.to_string(), |member| member.client_addr.to_string()))
    };
    [
        ("gc-watermark-age-seconds", gc_watermark_age_seconds(node).map_or(Reply::Null, number)),
        ("gc-blocked-by", Reply::Array(status.blocked_by().iter().map(address_or_id).collect())),
        ("purged-keys", number(status.keys_purged)),
        ("tombstone-grace-seconds", number(node.config.load().tombstone_grace_seconds())),
    ]
}
