//! Pub/sub routing: local subscriptions, and the cluster-wide directory of subscribers.
//!
//! A node tracks the subscriptions of its own clients. It announces a channel's subscriber count to the
//! replicas of the channel's slot, and its patterns to all nodes. A published message therefore goes to one
//! replica of its channel, and from there once to each node that has a subscriber, regardless of the cluster
//! size.
//!
//! Announcements are deltas, sent in order over each worker's link. After a reconnect or a ring change, the
//! worker resends its full state. Until a node has completed this resync, it is sent every message, so an
//! incomplete directory never causes a missed message.

mod others;
mod own;
mod step;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use gyre_storage::key::{murmur3_128, slot_of};

pub use others::Source;
pub use step::{Answer, Step};

use crate::node::NodeId;
use crate::ring::Ring;
use crate::tracking::Reader;

use others::Others;
use own::Own;

/// A reference-counted channel name or pattern.
pub type Name = Arc<[u8]>;

/// The kind of a subscription. Each kind is a separate namespace.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    /// `SUBSCRIBE`, `PUBLISH`.
    Channel,
    /// `PSUBSCRIBE`: all channels that match a pattern.
    Pattern,
    /// `SSUBSCRIBE`, `SPUBLISH`.
    Shard,
}

/// One `T` for each [`Kind`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ByKind<T> {
    pub channels: T,
    pub patterns: T,
    pub shards: T,
}

impl<T> ByKind<T> {
    pub fn of(&self, kind: Kind) -> &T {
        match kind {
            Kind::Channel => &self.channels,
            Kind::Pattern => &self.patterns,
            Kind::Shard => &self.shards,
        }
    }

    pub fn of_mut(&mut self, kind: Kind) -> &mut T {
        match kind {
            Kind::Channel => &mut self.channels,
            Kind::Pattern => &mut self.patterns,
            Kind::Shard => &mut self.shards,
        }
    }
}

/// A subscription name as announced to other nodes.
///
/// A hash is enough for a channel, because the subscribers' node knows the full name. After a hash collision,
/// one extra node receives the message and drops it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Topic {
    Channel(u128),
    Pattern(Name),
}

impl Topic {
    pub fn new(kind: Kind, name: &[u8]) -> Topic {
        match kind {
            Kind::Channel => Topic::Channel(murmur3_128(name)),
            Kind::Shard => Topic::Channel(!murmur3_128(name)),
            Kind::Pattern => Topic::Pattern(name.into()),
        }
    }
}

/// The recipients of a published message.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Audience {
    /// Number of known recipients. A client counts once for each matching subscription.
    pub clients: usize,
    /// The other nodes to forward the message to, in ascending order.
    pub nodes: Vec<NodeId>,
    /// The local recipients, as returned by [`Channels::listeners`].
    pub own: Vec<Listeners>,
}

/// The clients that receive a message through the same channel or pattern subscription.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Listeners {
    /// The matching pattern, or `None` for a subscription to the channel itself.
    pub pattern: Option<Name>,
    pub readers: Vec<Reader>,
}

/// This node has reached its memory limit for subscriptions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Full;

/// A node's pub/sub routing state. See the [module](self).
#[derive(Default)]
pub struct Channels {
    route: Route,
    own: Own,
    others: Others,
}

/// The ring that assigns channels to nodes.
pub struct Route {
    /// This node.
    pub here: NodeId,
    pub ring: Arc<Ring>,
    /// Identifies the ring: rings with the same epoch are equal.
    pub epoch: u64,
}

impl Default for Route {
    fn default() -> Route {
        Route { here: NodeId(0), ring: Arc::new(Ring::empty()), epoch: 0 }
    }
}

impl Route {
    /// All other ring members.
    fn others(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.ring.members().iter().copied().filter(|node| *node != self.here)
    }
}

impl Channels {
    /// Switches to `route`.
    pub fn set_route(&mut self, route: Route) {
        self.route = route;
        self.others.look_who_is_unknown(&self.route);
    }

    /// The epoch of the current route.
    pub fn epoch(&self) -> u64 {
        self.route.epoch
    }

    /// The nodes that track the subscribers of channel `name`, in order of preference. Empty until there is a
    /// ring.
    pub fn replicas(&self, name: &[u8]) -> &[NodeId] {
        self.route.ring.replicas(slot_of(name))
    }

    /// The other nodes to which this node must announce its subscriber count for `name`.
    pub fn confidants(&self, kind: Kind, name: &[u8]) -> Vec<NodeId> {
        match kind {
            Kind::Pattern => self.route.others().collect(),
            Kind::Channel | Kind::Shard => {
                let replicas = self.replicas(name).iter().copied();
                replicas.filter(|node| *node != self.route.here).collect()
            }
        }
    }

    /// Subscribes `subscriber` to `name` if `is_subscribed`, and unsubscribes it otherwise. Returns whether anything
    /// changed.
    pub fn change(&mut self, reader: Reader, kind: Kind, name: &[u8], is_on: bool) -> Result<bool, Full> {
        if is_on {
            self.own.subscribe(reader, kind, name)
        } else {
            Ok(self.own.unsubscribe(reader, kind, name))
        }
    }

    /// The subscriptions of `subscriber`.
    pub fn names_of(&self, reader: Reader, kind: Kind) -> Vec<Name> {
        self.own.names_of(reader, kind)
    }

    /// The locally subscribed names that match `pattern`.
    pub fn names(&self, kind: Kind, pattern: &[u8]) -> Vec<Name> {
        self.own.names(kind, pattern)
    }

    /// The number of locally subscribed names of each kind.
    pub fn counts(&self) -> ByKind<usize> {
        self.own.counts()
    }

    /// The number of distinct patterns in the cluster.
    pub fn patterns(&self) -> usize {
        let mut all = self.own.names(Kind::Pattern, b"*");
        all.extend(self.others.patterns());
        all.sort_unstable();
        all.dedup();
        all.len()
    }

    /// The local recipients of a message on `channel`, in delivery order.
    pub fn listeners(&self, kind: Kind, channel: &[u8]) -> Vec<Listeners> {
        self.own.listeners(kind, channel)
    }

    /// The recipients of a message on `channel`. If this node is not a replica of the channel, the message
    /// goes to all nodes.
    pub fn audience(&self, kind: Kind, channel: &[u8]) -> Audience {
        let own = self.own.listeners(kind, channel);
        let clients = own.iter().map(|listeners| listeners.readers.len()).sum();
        let mut audience = Audience { clients, nodes: Vec::new(), own };
        self.others.add_to(&mut audience, kind, channel);
        if self.replicas(channel).contains(&self.route.here) {
            audience.nodes.extend(self.others.unknown());
        } else {
            audience.nodes.extend(self.route.others().chain(self.others.linked()));
        }
        audience.nodes.sort_unstable();
        audience.nodes.dedup();
        audience
    }

    /// The number of subscribers of channel `name`, excluding patterns. Complete only on a replica of the
    /// channel.
    pub fn count(&self, kind: Kind, name: &[u8]) -> usize {
        self.own.count(kind, name) + self.others.count(&Topic::new(kind, name))
    }

    /// Resyncs one worker's subscriptions to node `to`. `is_on_worker` selects that worker's clients.
    ///
    /// `send` returns `false` if a step cannot be sent. The resync then stops, and `to` continues to treat
    /// this node's subscriptions as unknown and to forward every message to it.
    pub fn introduce(
        &self,
        to: NodeId,
        (worker, workers): (u16, u16),
        are_told: impl Fn(Reader) -> bool,
        mut send: impl FnMut(&Step<'_>) -> bool,
    ) {
        let is_for = |kind, name: &[u8]| kind == Kind::Pattern || self.replicas(name).contains(&to);
        let mut has_left = send(&Step::Anew);
        self.own.each(|kind, name, readers| {
            if has_left && is_for(kind, name) {
                let change = readers.iter().filter(|reader| are_told(**reader)).count();
                let change = i32::try_from(change).unwrap_or(i32::MAX);
                has_left = change == 0 || send(&Step::Listen { topic: Topic::new(kind, name), change });
            }
        });
        if has_left {
            send(&Step::Complete { epoch: self.route.epoch, worker, workers });
        }
    }

    /// Applies an announcement that node `from` sent over `source`: the start of a resync, a subscriber count
    /// delta, or the end of a resync. Other steps are ignored.
    pub fn hear(&mut self, source: Source, from: NodeId, step: &Step<'_>) {
        self.others.hear(source, from, step);
        if matches!(step, Step::Anew | Step::Complete { .. }) {
            self.others.look_who_is_unknown(&self.route);
        }
    }

    /// Drops the announcements received over `source`, which has closed.
    pub fn forget(&mut self, source: Source) {
        self.others.forget(source);
        self.others.look_who_is_unknown(&self.route);
    }
}
