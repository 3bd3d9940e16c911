//! Pub/sub routing: the subscriptions of this node's clients, and what this node knows about the subscribers
//! on other nodes.
//!
//! A node tracks the subscriptions of its own clients, and *announces* them to other nodes. A channel name
//! hashes to a slot in the same way as a key does, and the replicas of that slot are called the replicas of
//! the channel. A node announces how many of its clients subscribe to a channel only to the channel's
//! replicas. It announces pattern subscriptions to all nodes. A published message therefore goes to one
//! replica of its channel, which forwards one copy to each node that has a subscriber. The number of copies
//! does not depend on the cluster size.
//!
//! An announcement states by how much a subscriber count has changed. Each worker announces the changes of
//! its own clients, in order, over its own link to each receiving node. After a reconnect or a ring change,
//! the worker announces all subscriptions of its clients again, which is called a *resync*. Until all workers
//! of a node have completed their resync, a replica might not know all subscribers on that node. The replica
//! therefore forwards every published message to that node, so that no subscriber misses one.

mod local;
mod message;
mod remote;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use gyre_storage::key::{murmur3_128, slot_of};

pub use message::{PubSubMessage, PubSubResponse};
pub use remote::AnnouncementSource;

use crate::node::NodeId;
use crate::ring::Ring;
use crate::tracking::ClientId;

use local::LocalSubscriptions;
use remote::RemoteSubscriptions;

/// The limit on the [cost of matching](PubSubRouter::matching_cost) a channel name against all patterns. The
/// cost is measured in byte comparisons. Matching at this limit takes about 100 ms.
pub const MATCHING_COST_MAX: usize = 1 << 24;

/// Whether `channel` should be matched against the subscribed patterns: it must be an ordinary channel, and
/// the cost must not exceed [`MATCHING_COST_MAX`]. `pattern_cost` is the maximum number of comparisons that
/// all patterns together need for each byte of the channel name. `PUBLISH` already rejects a message whose
/// cost is too high. The cost is checked again here for keyspace notifications, and for patterns that the
/// publisher's node did not know of yet.
fn should_match_patterns(kind: SubscriptionKind, channel: &[u8], pattern_cost: usize) -> bool {
    kind == SubscriptionKind::Channel && pattern_cost.saturating_mul(channel.len()) <= MATCHING_COST_MAX
}

/// A reference-counted channel name or pattern.
pub type ChannelName = Arc<[u8]>;

/// The kind of a subscription. Each kind is a separate namespace.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, strum::FromRepr)]
pub enum SubscriptionKind {
    /// A subscription to an ordinary channel (`SUBSCRIBE`, `PUBLISH`).
    Channel,
    /// A subscription to all channels that match a pattern (`PSUBSCRIBE`).
    Pattern,
    /// A subscription to a shard channel (`SSUBSCRIBE`, `SPUBLISH`).
    Shard,
}

/// One `T` for each [`SubscriptionKind`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ByKind<T> {
    pub channels: T,
    pub patterns: T,
    pub shard_channels: T,
}

impl<T> ByKind<T> {
    pub fn get(&self, kind: SubscriptionKind) -> &T {
        match kind {
            SubscriptionKind::Channel => &self.channels,
            SubscriptionKind::Pattern => &self.patterns,
            SubscriptionKind::Shard => &self.shard_channels,
        }
    }

    pub fn get_mut(&mut self, kind: SubscriptionKind) -> &mut T {
        match kind {
            SubscriptionKind::Channel => &mut self.channels,
            SubscriptionKind::Pattern => &mut self.patterns,
            SubscriptionKind::Shard => &mut self.shard_channels,
        }
    }
}

/// The channel or pattern of a subscription, in the form in which it is announced to other nodes.
///
/// A channel is announced as a hash of its name. That is enough, because a node compares the full name before
/// it delivers a message to its clients. If the hashes of two channels collide, the only effect is that a
/// node may receive a message for which it has no subscribers. That node drops the message.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Topic {
    /// The hash of a channel name. For a shard channel, the bits of the hash are inverted, to distinguish the
    /// shard channel from an ordinary channel with the same name.
    Channel(u128),
    Pattern(ChannelName),
}

impl Topic {
    pub fn new(kind: SubscriptionKind, name: &[u8]) -> Topic {
        match kind {
            SubscriptionKind::Channel => Topic::Channel(murmur3_128(name)),
            SubscriptionKind::Shard => Topic::Channel(!murmur3_128(name)),
            SubscriptionKind::Pattern => Topic::Pattern(name.into()),
        }
    }
}

/// The recipients of a published message.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Recipients {
    /// Number of known recipients. A client counts once for each matching subscription.
    pub recipient_count: usize,
    /// The other nodes to forward the message to, in ascending order.
    pub nodes: Vec<NodeId>,
    /// The local recipients, as returned by [`PubSubRouter::local_subscribers`].
    pub local_groups: Vec<SubscriberGroup>,
}

/// The clients that receive a message because they subscribe to the same channel, or to the same pattern.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SubscriberGroup {
    /// The matching pattern, or `None` for a subscription to the channel itself.
    pub pattern: Option<ChannelName>,
    pub subscribers: Vec<ClientId>,
}

/// The error for a subscription that would exceed this node's memory limit for subscriptions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SubscriptionLimitError;

/// A node's pub/sub routing state. See the [module documentation](self).
#[derive(Default)]
pub struct PubSubRouter {
    view: RoutingView,
    local: LocalSubscriptions,
    remote: RemoteSubscriptions,
}

/// What a node needs to know about the cluster in order to route messages: its own ID, and the ring, which
/// determines the replicas of each channel.
pub struct RoutingView {
    /// This node.
    pub local_node: NodeId,
    pub ring: Arc<Ring>,
    /// The epoch of `ring`. Two nodes that have the same epoch have the same ring.
    pub epoch: u64,
}

impl Default for RoutingView {
    fn default() -> RoutingView {
        RoutingView { local_node: NodeId(0), ring: Arc::new(Ring::empty()), epoch: 0 }
    }
}

impl RoutingView {
    /// All members of the ring except this node.
    fn peers(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.ring.members().iter().copied().filter(|node| *node != self.local_node)
    }
}

impl PubSubRouter {
    /// Replaces the routing view, when the node learns of its first ring or of a new one.
    pub fn set_view(&mut self, view: RoutingView) {
        self.view = view;
        self.remote.update_unsynced_nodes(&self.view);
    }

    /// The epoch of the ring that this router uses.
    pub fn epoch(&self) -> u64 {
        self.view.epoch
    }

    /// The nodes that track the subscribers of channel `name`, in order of preference. Empty until there is a
    /// ring.
    pub fn replicas(&self, name: &[u8]) -> &[NodeId] {
        self.view.ring.replicas(slot_of(name))
    }

    /// The other nodes to which this node must announce its subscriber count for `name`.
    pub fn announcement_targets(&self, kind: SubscriptionKind, name: &[u8]) -> Vec<NodeId> {
        match kind {
            SubscriptionKind::Pattern => self.view.peers().collect(),
            SubscriptionKind::Channel | SubscriptionKind::Shard => {
                let replicas = self.replicas(name).iter().copied();
                replicas.filter(|node| *node != self.view.local_node).collect()
            }
        }
    }

    /// Subscribes `subscriber` to `name` if `is_subscribed`, and unsubscribes it otherwise. Returns whether
    /// anything changed.
    pub fn set_subscription(
        &mut self,
        subscriber: ClientId,
        kind: SubscriptionKind,
        name: &[u8],
        is_subscribed: bool,
    ) -> Result<bool, SubscriptionLimitError> {
        if is_subscribed {
            self.local.subscribe(subscriber, kind, name)
        } else {
            Ok(self.local.unsubscribe(subscriber, kind, name))
        }
    }

    /// The subscriptions of `subscriber`.
    pub fn subscriptions_of(&self, subscriber: ClientId, kind: SubscriptionKind) -> Vec<ChannelName> {
        self.local.subscriptions_of(subscriber, kind)
    }

    /// The channels or patterns of `kind` that this node's clients subscribe to and whose names match the
    /// glob `pattern`.
    pub fn subscribed_names_matching(&self, kind: SubscriptionKind, pattern: &[u8]) -> Vec<ChannelName> {
        self.local.subscribed_names(kind, pattern)
    }

    /// The number of distinct channels, patterns and shard channels that this node's clients subscribe to.
    pub fn subscribed_name_counts(&self) -> ByKind<usize> {
        self.local.name_counts()
    }

    /// The number of distinct patterns that clients subscribe to, on all nodes together.
    pub fn pattern_count(&self) -> usize {
        let mut patterns = self.local.subscribed_names(SubscriptionKind::Pattern, b"*");
        patterns.extend(self.remote.patterns());
        patterns.sort_unstable();
        patterns.dedup();
        patterns.len()
    }

    /// An upper bound on the byte comparisons that are needed to match `channel` against the subscribed
    /// patterns. Local and remote subscriptions are counted separately, and the higher cost is returned. If
    /// the cost exceeds [`MATCHING_COST_MAX`], the caller must reject the message, because pattern matching
    /// would be skipped and pattern subscribers would miss the message.
    pub fn matching_cost(&self, kind: SubscriptionKind, channel: &[u8]) -> usize {
        let pattern_cost = self.local.pattern_cost.max(self.remote.pattern_cost);
        if kind == SubscriptionKind::Channel { pattern_cost.saturating_mul(channel.len()) } else { 0 }
    }

    /// The local recipients of a message on `channel`, in delivery order.
    pub fn local_subscribers(&self, kind: SubscriptionKind, channel: &[u8]) -> Vec<SubscriberGroup> {
        self.local.subscribers(kind, channel)
    }

    /// The recipients of a message on `channel`. If this node is not a replica of the channel, it does not
    /// know where the subscribers are, so the message goes to all nodes.
    pub fn recipients(&self, kind: SubscriptionKind, channel: &[u8]) -> Recipients {
        let local_groups = self.local.subscribers(kind, channel);
        let recipient_count = local_groups.iter().map(|group| group.subscribers.len()).sum();
        let mut recipients = Recipients { recipient_count, nodes: Vec::new(), local_groups };
        self.remote.add_recipients(&mut recipients, kind, channel);
        if self.replicas(channel).contains(&self.view.local_node) {
            recipients.nodes.extend(self.remote.unsynced_nodes());
        } else {
            recipients.nodes.extend(self.view.peers().chain(self.remote.announcing_nodes()));
        }
        recipients.nodes.sort_unstable();
        recipients.nodes.dedup();
        recipients
    }

    /// The number of subscribers of channel `name`, excluding pattern subscribers. Only a replica of the
    /// channel knows the subscribers on all other nodes, so on a node that is not a replica the number may be
    /// too low.
    pub fn subscriber_count(&self, kind: SubscriptionKind, name: &[u8]) -> usize {
        self.local.subscriber_count(kind, name) + self.remote.subscriber_count(&Topic::new(kind, name))
    }

    /// Performs a resync: announces all subscriptions of one worker's clients again. `to` is the receiving
    /// node. `worker_index` identifies the worker, `worker_count` is the number of workers on this node, and
    /// `is_on_worker` selects the worker's clients.
    ///
    /// `send` returns `false` if a message cannot be sent. The resync then stops. The receiving node
    /// continues to treat this node's subscriptions as unknown, and therefore forwards every published
    /// message to this node.
    pub fn resync(
        &self,
        to: NodeId,
        (worker_index, worker_count): (u16, u16),
        is_on_worker: impl Fn(ClientId) -> bool,
        mut send: impl FnMut(&PubSubMessage<'_>) -> bool,
    ) {
        let must_announce =
            |kind, name: &[u8]| kind == SubscriptionKind::Pattern || self.replicas(name).contains(&to);
        let mut can_send = send(&PubSubMessage::ResyncStart);
        self.local.for_each(|kind, name, subscribers| {
            if can_send && must_announce(kind, name) {
                let delta = subscribers.iter().filter(|subscriber| is_on_worker(**subscriber)).count();
                let delta = i32::try_from(delta).unwrap_or(i32::MAX);
                can_send = delta == 0
                    || send(&PubSubMessage::SubscriberDelta { topic: Topic::new(kind, name), delta });
            }
        });
        if can_send {
            send(&PubSubMessage::ResyncEnd { epoch: self.view.epoch, worker_index, worker_count });
        }
    }

    /// Applies an announcement that node `from` sent over the link `source`: the start of a resync, a change
    /// of a subscriber count, or the end of a resync. Other messages are ignored.
    pub fn apply_announcement(
        &mut self,
        source: AnnouncementSource,
        from: NodeId,
        message: &PubSubMessage<'_>,
    ) {
        self.remote.apply_announcement(source, from, message);
        if matches!(message, PubSubMessage::ResyncStart | PubSubMessage::ResyncEnd { .. }) {
            self.remote.update_unsynced_nodes(&self.view);
        }
    }

    /// Drops the announcements received over the link `source`, because that link has closed.
    pub fn remove_source(&mut self, source: AnnouncementSource) {
        self.remote.remove_source(source);
        self.remote.update_unsynced_nodes(&self.view);
    }
}
