//! Tests subscription announcements among several nodes while links break and the ring changes.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::{Arc, LazyLock};

use proptest::prelude::*;

use super::{Answer, Channels, Kind, Route, Step};
use crate::coordinator::LinkId;
use crate::node::NodeId;
use crate::ring::{Ring, RingMember};
use crate::tracking::Reader;

const NODES: u64 = 5;
const WORKERS: u16 = 2;
const NAMES: [&str; 4] = ["a", "b", "ab", "{a}b"];
const PATTERNS: [&str; 4] = ["*", "a*", "?b", "x*"];

/// The in-flight announcements from one worker to another node.
struct Link {
    id: LinkId,
    steps: VecDeque<Vec<u8>>,
}

/// A test cluster: the nodes and their workers' links.
struct Bench {
    nodes: BTreeMap<NodeId, Channels>,
    links: BTreeMap<(NodeId, u16, NodeId), Link>,
    subscriptions: BTreeSet<(NodeId, Reader, Kind, &'static str)>,
    last_link: u64,
}

/// Rings with different members, each with two replicas per slot.
static RINGS: LazyLock<[Arc<Ring>; 4]> = LazyLock::new(|| {
    [0, 1, 2, 3].map(|number| {
        let members = (1..=NODES).filter(|id| id % 4 != number).map(|id| RingMember::new(NodeId(id), 4));
        Arc::new(Ring::build(&members.collect::<Vec<_>>(), 2))
    })
});

fn route(here: NodeId, epoch: u64) -> Route {
    Route { here, ring: Arc::clone(&RINGS[usize::try_from(epoch % 4).unwrap()]), epoch }
}

/// Client `number` of a node, which belongs to one of its workers.
fn reader(number: u8) -> Reader {
    Reader(u128::from(number))
}

fn worker_of(Reader(number): Reader) -> u16 {
    u16::try_from(number % u128::from(WORKERS)).unwrap()
}

impl Bench {
    fn new() -> Bench {
        let nodes = (1..=NODES).map(|id| (NodeId(id), Channels::default())).collect();
        let mut bench = Bench { nodes, links: BTreeMap::new(), subscriptions: BTreeSet::new(), last_link: 0 };
        (1..=NODES).for_each(|id| bench.change_ring(id, 1));
        for (from, to) in (1..=NODES).flat_map(|from| (1..=NODES).map(move |to| (from, to))) {
            (0..WORKERS).for_each(|worker| bench.connect(from, worker, to));
        }
        bench
    }

    /// Switches node `id` to the ring of `epoch`, and resyncs each of its workers.
    fn change_ring(&mut self, id: u64, epoch: u64) {
        let node = self.nodes.get_mut(&NodeId(id)).unwrap();
        if node.epoch() < epoch {
            node.set_route(route(NodeId(id), epoch));
            for (from, worker, to) in self.links.keys().copied().collect::<Vec<_>>() {
                if from == NodeId(id) {
                    self.introduce(from, worker, to);
                }
            }
        }
    }

    fn connect(&mut self, from: u64, worker: u16, to: u64) {
        if from != to {
            self.last_link += 1;
            let link = Link { id: LinkId(self.last_link), steps: VecDeque::new() };
            let before = self.links.insert((NodeId(from), worker, NodeId(to)), link);
            if let Some(before) = before {
                self.nodes.get_mut(&NodeId(to)).unwrap().forget((0, before.id));
            }
            self.introduce(NodeId(from), worker, NodeId(to));
        }
    }

    fn cut(&mut self, from: u64, worker: u16, to: u64) {
        if let Some(link) = self.links.remove(&(NodeId(from), worker, NodeId(to))) {
            self.nodes.get_mut(&NodeId(to)).unwrap().forget((0, link.id));
        }
    }

    fn introduce(&mut self, from: NodeId, worker: u16, to: NodeId) {
        let Some(link) = self.links.get_mut(&(from, worker, to)) else { return };
        self.nodes[&from].introduce(
            to,
            (worker, WORKERS),
            |reader| worker_of(reader) == worker,
            |step| {
                link.steps.push_back(step.encode());
                true
            },
        );
    }

    fn change(&mut self, id: u64, client: u8, kind: Kind, name: &'static str, is_on: bool) {
        let (from, reader) = (NodeId(id), reader(client));
        let node = self.nodes.get_mut(&from).unwrap();
        let has_changed = node.change(reader, kind, name.as_bytes(), is_on).unwrap();
        let entry = (from, reader, kind, name);
        let expected =
            if is_on { self.subscriptions.insert(entry) } else { self.subscriptions.remove(&entry) };
        assert_eq!(has_changed, expected);
        if has_changed {
            let step = Step::Listen {
                topic: super::Topic::new(kind, name.as_bytes()),
                change: if is_on { 1 } else { -1 },
            };
            for to in node.confidants(kind, name.as_bytes()) {
                if let Some(link) = self.links.get_mut(&(from, worker_of(reader), to)) {
                    link.steps.push_back(step.encode());
                }
            }
        }
    }

    /// Delivers the next step on a link.
    fn arrive(&mut self, from: u64, worker: u16, to: u64) -> bool {
        let Some(link) = self.links.get_mut(&(NodeId(from), worker, NodeId(to))) else { return false };
        let Some(bytes) = link.steps.pop_front() else { return false };
        let step = Step::decode(&bytes).unwrap();
        self.nodes.get_mut(&NodeId(to)).unwrap().hear((0, link.id), NodeId(from), &step);
        true
    }

    /// The expected number of recipients on each node.
    fn expected(&self, kind: Kind, channel: &str) -> BTreeMap<NodeId, usize> {
        let mut expected = BTreeMap::new();
        for (node, _, of, name) in &self.subscriptions {
            let is_match = match of {
                Kind::Pattern => {
                    kind == Kind::Channel
                        && gyre_collections::glob::matches(name.as_bytes(), channel.as_bytes())
                }
                own => *own == kind && *name == channel,
            };
            if is_match {
                *expected.entry(*node).or_default() += 1;
            }
        }
        expected
    }

    /// Checks that every node routes messages to each subscribed node that has no announcements in flight.
    fn check_nothing_is_missed(&self) {
        for (kind, name) in
            [Kind::Channel, Kind::Shard].into_iter().flat_map(|kind| NAMES.map(|name| (kind, name)))
        {
            let expected = self.expected(kind, name);
            for (here, node) in &self.nodes {
                let audience = node.audience(kind, name.as_bytes()).nodes;
                for listening in expected.keys().filter(|node| *node != here) {
                    let is_settled = (0..WORKERS).all(|worker| {
                        self.links.get(&(*listening, worker, *here)).is_some_and(|link| link.steps.is_empty())
                    });
                    assert!(
                        !is_settled || audience.contains(listening),
                        "{here:?} does not route {name} to {listening:?}"
                    );
                }
            }
        }
    }

    /// Checks that, once all announcements have arrived, messages go to exactly the nodes with subscribers.
    fn check_nothing_is_wasted(&mut self, epoch: u64) {
        (1..=NODES).for_each(|id| self.change_ring(id, epoch));
        let all = (1..=NODES).flat_map(|from| (1..=NODES).map(move |to| (from, to)));
        for (from, to) in all {
            for worker in 0..WORKERS {
                if !self.links.contains_key(&(NodeId(from), worker, NodeId(to))) {
                    self.connect(from, worker, to);
                }
                while self.arrive(from, worker, to) {}
            }
        }
        for (kind, name) in
            [Kind::Channel, Kind::Shard].into_iter().flat_map(|kind| NAMES.map(|name| (kind, name)))
        {
            let expected = self.expected(kind, name);
            for replica in self.nodes[&NodeId(1)].replicas(name.as_bytes()) {
                let nodes: Vec<NodeId> = expected.keys().copied().filter(|node| node != replica).collect();
                let clients: usize = expected.values().sum();
                let audience = self.nodes[replica].audience(kind, name.as_bytes());
                assert_eq!((audience.clients, audience.nodes), (clients, nodes), "{name} at {replica:?}");
            }
        }
    }
}

fn kind_and_name() -> impl Strategy<Value = (Kind, &'static str)> {
    let of = |kind, names: [&'static str; 4]| {
        prop::sample::select(names.to_vec()).prop_map(move |name| (kind, name))
    };
    prop_oneof![of(Kind::Channel, NAMES), of(Kind::Pattern, PATTERNS), of(Kind::Shard, NAMES)]
}

/// A test event: an action code, two nodes, a client, and a subscription.
type Event = (u8, u64, u64, u8, (Kind, &'static str));

fn event() -> impl Strategy<Value = Event> {
    (0u8..16, 1..=NODES, 1..=NODES, 0u8..4, kind_and_name())
}

proptest! {
    #[test]
    fn messages_reach_whoever_listens_and_nobody_else(events in prop::collection::vec(event(), 0..100)) {
        let mut bench = Bench::new();
        let mut epoch = 1;
        for (what, node, other, client, (kind, name)) in events {
            let worker = u16::from(client) % WORKERS;
            match what {
                0..4 => bench.change(node, client, kind, name, true),
                4..6 => bench.change(node, client, kind, name, false),
                6 => bench.cut(node, worker, other),
                7 => bench.connect(node, worker, other),
                8 => epoch += 1,
                9..11 => bench.change_ring(node, epoch),
                _ => while bench.arrive(node, worker, other) {},
            }
            bench.check_nothing_is_missed();
        }
        bench.check_nothing_is_wasted(epoch + 1);
    }

    #[test]
    fn steps_survive_the_wire_and_no_bytes_hurt(
        (kind, name) in kind_and_name(),
        (number, change) in any::<(u64, i32)>(),
        bytes in prop::collection::vec(any::<u8>(), 0..40),
    ) {
        let (name, message) = (name.as_bytes(), &bytes[..]);
        let steps = [
            Step::Anew,
            Step::Listen { topic: super::Topic::new(kind, name), change },
            Step::Complete { epoch: number, worker: 3, workers: 4 },
            Step::Confirm,
            Step::Publish { kind, channel: name, message },
            Step::Deliver { kind, channel: name, message },
            Step::Count { kind, name },
            Step::Names { kind, pattern: message },
        ];
        for step in steps {
            assert_eq!(Step::decode(&step.encode()), Ok(step));
        }
        for answer in [Answer::Done, Answer::Number(number), Answer::Names(vec![name.into(), message.into()])] {
            assert_eq!(Answer::decode(&answer.encode()), Ok(answer));
        }
        let _ = (Step::decode(&bytes), Answer::decode(&bytes));
        for code in 0..10 {
            let bytes = [&[code], &bytes[..]].concat();
            let _ = (Step::decode(&bytes), Answer::decode(&bytes));
        }
    }
}

#[test]
fn who_cannot_be_told_everything_gets_everything() {
    let (mut one, mut other) = (Channels::default(), Channels::default());
    one.set_route(route(NodeId(1), 4));
    other.set_route(route(NodeId(2), 4));
    for name in ["a", "b", "c", "d"] {
        one.change(reader(0), Kind::Pattern, name.as_bytes(), true).unwrap();
    }
    let mut room = 3;
    one.introduce(
        NodeId(2),
        (0, 1),
        |_| true,
        |step| {
            let has_room = room > 0;
            if has_room {
                room -= 1;
                other.hear((0, LinkId(1)), NodeId(1), step);
            }
            has_room
        },
    );
    assert!(other.audience(Kind::Channel, b"no subscribers").nodes.contains(&NodeId(1)));
    one.introduce(
        NodeId(2),
        (0, 1),
        |_| true,
        |step| {
            other.hear((0, LinkId(1)), NodeId(1), step);
            true
        },
    );
    assert!(!other.audience(Kind::Channel, b"no subscribers").nodes.contains(&NodeId(1)));
    assert_eq!((other.patterns(), one.patterns()), (4, 4));
}
