//! Inputs and outputs of the gossip state machine.

use super::hint_targets::HintTargetSet;
use super::message::GossipMessage;
use super::node_state::NodeState;
use super::peer::Heartbeat;
use crate::node::NodeId;

/// The longest gossip interval, in milliseconds.
pub const INTERVAL_MS_MAX: u64 = 60_000;
/// The shortest gossip interval, in milliseconds.
pub const INTERVAL_MS_MIN: u64 = 10;
/// Maximum number of peers contacted per round, not counting two optional extra contacts: one peer that is
/// down, and one seed.
pub const FAN_OUT_MAX: usize = 16;

/// The operator-configurable gossip settings.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct GossipSettings {
    /// Time between rounds, in milliseconds, clamped to the range from [`INTERVAL_MS_MIN`] to
    /// [`INTERVAL_MS_MAX`]. In each round, a node advances its heartbeat and contacts a few peers. The
    /// interval must be the same on all nodes.
    pub interval_ms: u64,
    /// Number of random live peers contacted per round, from 1 to [`FAN_OUT_MAX`].
    pub fan_out: usize,
    /// A peer is marked down when its suspicion level, *phi*, exceeds this value. Phi is proportional to how
    /// long the peer has been silent. For example, if its heartbeats arrive once per second on average, phi
    /// rises by 1 for every 2.3 seconds of silence.
    pub phi_threshold: f64,
}

impl Default for GossipSettings {
    fn default() -> GossipSettings {
        GossipSettings { interval_ms: 1_000, fan_out: 3, phi_threshold: 8.0 }
    }
}

impl GossipSettings {
    /// The settings, clamped to their valid ranges.
    pub(super) fn clamped(self) -> GossipSettings {
        GossipSettings {
            interval_ms: self.interval_ms.clamp(INTERVAL_MS_MIN, INTERVAL_MS_MAX),
            fan_out: self.fan_out.clamp(1, FAN_OUT_MAX),
            ..self
        }
    }
}

/// The parameters with which a node starts gossip.
#[derive(Clone, Debug)]
pub struct GossipOptions {
    pub id: NodeId,
    /// The node's incarnation number, which increases with each process start.
    pub incarnation: u64,
    pub node_state: NodeState,
    /// The settings that the operator has configured.
    pub settings: GossipSettings,
    /// Random seed for peer selection.
    pub random_seed: u64,
}

/// An action for the caller to perform.
#[derive(Clone, Debug, PartialEq)]
pub enum GossipEffect {
    /// Send `message` to the peer `to`, or drop the message if there is no link to that peer.
    Send { to: NodeId, message: GossipMessage },
    /// The peer is now up.
    Up { peer: NodeId },
    /// The peer was up and is now down.
    Down { peer: NodeId, cause: DownCause },
    /// The peer's disk has become full, or has free space again. The peer stays up either way.
    DiskSpaceChanged { peer: NodeId, has_free_space: bool },
    /// The peer has begun or finished to rebuild lost data.
    CompletenessChanged { peer: NodeId, is_incomplete: bool },
    /// The set of nodes for which the peer holds hints has changed. `hint_targets` is the new set.
    HintTargetsChanged { peer: NodeId, hint_targets: HintTargetSet },
    /// Send this node's topology to the peer, because the peer has a different topology with the same or an
    /// earlier epoch.
    SendTopology { to: NodeId },
}

/// Why a peer is down.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum DownCause {
    /// The peer has been silent for too long.
    Silence {
        /// The peer's phi, which exceeds the threshold.
        phi: f64,
    },
    /// The peer has announced that it is shutting down.
    Stopping,
    /// The peer has announced that its store has failed.
    StoreFailed,
}

/// This node's view of whether a peer is alive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Liveness {
    /// The peer has not been marked up since this node started. It is treated as down.
    Unknown,
    /// The peer's heartbeats are arriving.
    Up,
    /// The peer was up, but has gone silent, or has announced its shutdown or the failure of its store.
    Down,
}

/// This node's view of a peer.
#[derive(Clone, Debug, PartialEq)]
pub struct PeerView {
    pub id: NodeId,
    pub liveness: Liveness,
    /// The phi accrual suspicion level, or `None` before the first heartbeat.
    pub phi: Option<f64>,
    /// The peer's last heartbeat, or the default value if none has arrived.
    pub heartbeat: Heartbeat,
    /// The highest version among the peer's [gossip entries](super::GossipEntry) that this node has received.
    pub version: u64,
    /// The state that the peer has published, or `None` if it has not arrived yet.
    pub node_state: Option<NodeState>,
}
