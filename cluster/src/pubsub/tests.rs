//! Tests that published messages are routed to the right nodes while links break and the ring changes. Nodes
//! learn of each other's subscribers from *announcements*, the messages in which a worker reports its
//! clients' subscriptions to another node. In a *resync*, a worker announces all subscriptions of its clients
//! again.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::{Arc, LazyLock};

use proptest::prelude::*;

use super::{PubSubMessage, PubSubResponse, PubSubRouter, RoutingView, SubscriptionKind};
use crate::coordinator::LinkId;
use crate::node::NodeId;
use crate::ring::{Ring, RingMember};
use crate::tracking::ClientId;

const NODE_COUNT: u64 = 5;
const WORKERS_PER_NODE: u16 = 2;
const CHANNELS: [&str; 4] = ["a", "b", "ab", "{a}b"];
const PATTERNS: [&str; 4] = ["*", "a*", "?b", "x*"];

/// The in-flight announcements from one worker to another node.
struct Link {
    id: LinkId,
    messages: VecDeque<Vec<u8>>,
}

/// A test cluster: the nodes and their workers' links.
struct Cluster {
    nodes: BTreeMap<NodeId, PubSubRouter>,
    links: BTreeMap<(NodeId, u16, NodeId), Link>,
    subscriptions: BTreeSet<(NodeId, ClientId, SubscriptionKind, &'static str)>,
    last_link_id: u64,
}

/// Four rings with different members. Each ring has two replicas per slot.
static RINGS: LazyLock<[Arc<Ring>; 4]> = LazyLock::new(|| {
    [0, 1, 2, 3].map(|number| {
        let members = (1..=NODE_COUNT).filter(|id| id % 4 != number).map(|id| RingMember::new(NodeId(id), 4));
        Arc::new(Ring::build(&members.collect::<Vec<_>>(), 2))
    })
});

fn routing_view(local_node: NodeId, epoch: u64) -> RoutingView {
    RoutingView { local_node, ring: Arc::clone(&RINGS[usize::try_from(epoch % 4).unwrap()]), epoch }
}

/// The ID of the client with the given `number`. [`worker_of`] assigns each client to one of the node's
/// workers.
fn subscriber(number: u8) -> ClientId {
    ClientId(u128::from(number))
}

fn worker_of(ClientId(number): ClientId) -> u16 {
    u16::try_from(number % u128::from(WORKERS_PER_NODE)).unwrap()
}

impl Cluster {
    fn new() -> Cluster {
        let nodes = (1..=NODE_COUNT).map(|id| (NodeId(id), PubSubRouter::default())).collect();
        let mut cluster =
            Cluster { nodes, links: BTreeMap::new(), subscriptions: BTreeSet::new(), last_link_id: 0 };
        (1..=NODE_COUNT).for_each(|id| cluster.change_ring(id, 1));
        for (from, to) in (1..=NODE_COUNT).flat_map(|from| (1..=NODE_COUNT).map(move |to| (from, to))) {
            (0..WORKERS_PER_NODE).for_each(|worker| cluster.connect(from, worker, to));
        }
        cluster
    }

    /// Switches node `id` to the ring of `epoch`, and has each of its workers resync with the other nodes.
    fn change_ring(&mut self, id: u64, epoch: u64) {
        let node = self.nodes.get_mut(&NodeId(id)).unwrap();
        if node.epoch() < epoch {
            node.set_view(routing_view(NodeId(id), epoch));
            for (from, worker, to) in self.links.keys().copied().collect::<Vec<_>>() {
                if from == NodeId(id) {
                    self.resync(from, worker, to);
                }
            }
        }
    }

    fn connect(&mut self, from: u64, worker: u16, to: u64) {
        if from != to {
            self.last_link_id += 1;
            let link = Link { id: LinkId(self.last_link_id), messages: VecDeque::new() };
            let previous_link = self.links.insert((NodeId(from), worker, NodeId(to)), link);
            if let Some(previous_link) = previous_link {
                self.nodes.get_mut(&NodeId(to)).unwrap().remove_source((0, previous_link.id));
            }
            self.resync(NodeId(from), worker, NodeId(to));
        }
    }

    fn disconnect(&mut self, from: u64, worker: u16, to: u64) {
        if let Some(link) = self.links.remove(&(NodeId(from), worker, NodeId(to))) {
            self.nodes.get_mut(&NodeId(to)).unwrap().remove_source((0, link.id));
        }
    }

    fn resync(&mut self, from: NodeId, worker: u16, to: NodeId) {
        let Some(link) = self.links.get_mut(&(from, worker, to)) else { return };
        self.nodes[&from].resync(
            to,
            (worker, WORKERS_PER_NODE),
            |subscriber| worker_of(subscriber) == worker,
            |message| {
                link.messages.push_back(message.encode());
                true
            },
        );
    }

    fn set_subscription(
        &mut self,
        id: u64,
        client: u8,
        kind: SubscriptionKind,
        name: &'static str,
        is_subscribed: bool,
    ) {
        let (from, subscriber) = (NodeId(id), subscriber(client));
        let node = self.nodes.get_mut(&from).unwrap();
        let has_changed = node.set_subscription(subscriber, kind, name.as_bytes(), is_subscribed).unwrap();
        let entry = (from, subscriber, kind, name);
        let is_change_expected =
            if is_subscribed { self.subscriptions.insert(entry) } else { self.subscriptions.remove(&entry) };
        assert_eq!(has_changed, is_change_expected);
        if has_changed {
            let message = PubSubMessage::SubscriberDelta {
                topic: super::Topic::new(kind, name.as_bytes()),
                delta: if is_subscribed { 1 } else { -1 },
            };
            for to in node.announcement_targets(kind, name.as_bytes()) {
                if let Some(link) = self.links.get_mut(&(from, worker_of(subscriber), to)) {
                    link.messages.push_back(message.encode());
                }
            }
        }
    }

    /// Delivers the next message on a link. Returns `false` if there is none.
    fn deliver_next(&mut self, from: u64, worker: u16, to: u64) -> bool {
        let Some(link) = self.links.get_mut(&(NodeId(from), worker, NodeId(to))) else { return false };
        let Some(bytes) = link.messages.pop_front() else { return false };
        let message = PubSubMessage::decode(&bytes).unwrap();
        self.nodes.get_mut(&NodeId(to)).unwrap().apply_announcement((0, link.id), NodeId(from), &message);
        true
    }

    /// The expected number of recipients on each node.
    fn expected_recipients(&self, kind: SubscriptionKind, channel: &str) -> BTreeMap<NodeId, usize> {
        let mut expected = BTreeMap::new();
        for (node, _, subscription_kind, name) in &self.subscriptions {
            let is_match = match subscription_kind {
                SubscriptionKind::Pattern => {
                    kind == SubscriptionKind::Channel
                        && gyre_commands::glob::matches(name.as_bytes(), channel.as_bytes())
                }
                other_kind => *other_kind == kind && *name == channel,
            };
            if is_match {
                *expected.entry(*node).or_default() += 1;
            }
        }
        expected
    }

    /// Checks that every node routes a message to all other nodes that have a subscriber for that message. A
    /// node may omit a peer while any link from that peer is down or still has announcements in flight.
    fn assert_no_subscriber_is_missed(&self) {
        for (kind, name) in [SubscriptionKind::Channel, SubscriptionKind::Shard]
            .into_iter()
            .flat_map(|kind| CHANNELS.map(|name| (kind, name)))
        {
            let expected = self.expected_recipients(kind, name);
            for (local_node, node) in &self.nodes {
                let recipients = node.recipients(kind, name.as_bytes()).nodes;
                for subscribed_node in expected.keys().filter(|node| *node != local_node) {
                    let has_all_announcements = (0..WORKERS_PER_NODE).all(|worker| {
                        self.links
                            .get(&(*subscribed_node, worker, *local_node))
                            .is_some_and(|link| link.messages.is_empty())
                    });
                    assert!(
                        !has_all_announcements || recipients.contains(subscribed_node),
                        "{local_node:?} does not route {name} to {subscribed_node:?}"
                    );
                }
            }
        }
    }

    /// Checks that, once all announcements have arrived, messages go to exactly the nodes with subscribers.
    fn assert_routing_is_exact(&mut self, epoch: u64) {
        (1..=NODE_COUNT).for_each(|id| self.change_ring(id, epoch));
        let node_pairs = (1..=NODE_COUNT).flat_map(|from| (1..=NODE_COUNT).map(move |to| (from, to)));
        for (from, to) in node_pairs {
            for worker in 0..WORKERS_PER_NODE {
                if !self.links.contains_key(&(NodeId(from), worker, NodeId(to))) {
                    self.connect(from, worker, to);
                }
                while self.deliver_next(from, worker, to) {}
            }
        }
        for (kind, name) in [SubscriptionKind::Channel, SubscriptionKind::Shard]
            .into_iter()
            .flat_map(|kind| CHANNELS.map(|name| (kind, name)))
        {
            let expected = self.expected_recipients(kind, name);
            for replica in self.nodes[&NodeId(1)].replicas(name.as_bytes()) {
                let nodes: Vec<NodeId> = expected.keys().copied().filter(|node| node != replica).collect();
                let recipient_count: usize = expected.values().sum();
                let recipients = self.nodes[replica].recipients(kind, name.as_bytes());
                assert_eq!(
                    (recipients.recipient_count, recipients.nodes),
                    (recipient_count, nodes),
                    "{name} at {replica:?}"
                );
            }
        }
    }
}

fn kind_and_name() -> impl Strategy<Value = (SubscriptionKind, &'static str)> {
    let names_of = |kind, names: [&'static str; 4]| {
        prop::sample::select(names.to_vec()).prop_map(move |name| (kind, name))
    };
    prop_oneof![
        names_of(SubscriptionKind::Channel, CHANNELS),
        names_of(SubscriptionKind::Pattern, PATTERNS),
        names_of(SubscriptionKind::Shard, CHANNELS)
    ]
}

/// A test event: a number that selects the action, the acting node, the node at the other end of the link, a
/// client number, and the kind and name of a subscription.
type Event = (u8, u64, u64, u8, (SubscriptionKind, &'static str));

fn event() -> impl Strategy<Value = Event> {
    (0u8..16, 1..=NODE_COUNT, 1..=NODE_COUNT, 0u8..4, kind_and_name())
}

proptest! {
    #[test]
    fn messages_reach_exactly_the_nodes_with_subscribers(events in prop::collection::vec(event(), 0..100)) {
        let mut cluster = Cluster::new();
        let mut epoch = 1;
        for (action, node, peer, client, (kind, name)) in events {
            let worker = u16::from(client) % WORKERS_PER_NODE;
            match action {
                0..4 => cluster.set_subscription(node, client, kind, name, true),
                4..6 => cluster.set_subscription(node, client, kind, name, false),
                6 => cluster.disconnect(node, worker, peer),
                7 => cluster.connect(node, worker, peer),
                8 => epoch += 1,
                9..11 => cluster.change_ring(node, epoch),
                _ => while cluster.deliver_next(node, worker, peer) {},
            }
            cluster.assert_no_subscriber_is_missed();
        }
        cluster.assert_routing_is_exact(epoch + 1);
    }

    #[test]
    fn messages_round_trip_and_decoding_arbitrary_bytes_never_panics(
        (kind, name) in kind_and_name(),
        (number, delta) in any::<(u64, i32)>(),
        bytes in prop::collection::vec(any::<u8>(), 0..40),
    ) {
        let (name, payload) = (name.as_bytes(), &bytes[..]);
        let messages = [
            PubSubMessage::ResyncStart,
            PubSubMessage::SubscriberDelta { topic: super::Topic::new(kind, name), delta },
            PubSubMessage::ResyncEnd { epoch: number, worker_index: 3, worker_count: 4 },
            PubSubMessage::Barrier,
            PubSubMessage::Publish { kind, channel: name, payload },
            PubSubMessage::Deliver { kind, channel: name, payload },
            PubSubMessage::SubscriberCount { kind, name },
            PubSubMessage::ChannelNames { kind, pattern: payload },
        ];
        for message in messages {
            assert_eq!(PubSubMessage::decode(&message.encode()), Ok(message));
        }
        for response in [PubSubResponse::Done, PubSubResponse::Number(number), PubSubResponse::ChannelNames(vec![name.into(), payload.into()])] {
            assert_eq!(PubSubResponse::decode(&response.encode()), Ok(response));
        }
        let _ = (PubSubMessage::decode(&bytes), PubSubResponse::decode(&bytes));
        for code in 0..10 {
            let bytes = [&[code], &bytes[..]].concat();
            let _ = (PubSubMessage::decode(&bytes), PubSubResponse::decode(&bytes));
        }
    }
}

#[test]
fn a_node_receives_every_published_message_until_its_resync_is_complete() {
    let (mut announcer, mut receiver) = (PubSubRouter::default(), PubSubRouter::default());
    announcer.set_view(routing_view(NodeId(1), 4));
    receiver.set_view(routing_view(NodeId(2), 4));
    for name in ["a", "b", "c", "d"] {
        announcer.set_subscription(subscriber(0), SubscriptionKind::Pattern, name.as_bytes(), true).unwrap();
    }
    let mut free_queue_entries = 3;
    announcer.resync(
        NodeId(2),
        (0, 1),
        |_| true,
        |message| {
            let has_capacity = free_queue_entries > 0;
            if has_capacity {
                free_queue_entries -= 1;
                receiver.apply_announcement((0, LinkId(1)), NodeId(1), message);
            }
            has_capacity
        },
    );
    assert!(receiver.recipients(SubscriptionKind::Channel, b"no subscribers").nodes.contains(&NodeId(1)));
    announcer.resync(
        NodeId(2),
        (0, 1),
        |_| true,
        |message| {
            receiver.apply_announcement((0, LinkId(1)), NodeId(1), message);
            true
        },
    );
    assert!(!receiver.recipients(SubscriptionKind::Channel, b"no subscribers").nodes.contains(&NodeId(1)));
    assert_eq!((receiver.pattern_count(), announcer.pattern_count()), (4, 4));
}
