//! Tests of which node proposes which plan, and when.

use gyre_storage::{SLOTS, SlotRun, Version};

use super::*;
use crate::topology::{Endpoint, Member, Order};

const REPLACE_AFTER: Duration = Duration::from_secs(3_600);
const ALL: SlotRun = SlotRun { first: 0, last: SLOTS - 1 };

fn member(id: u64) -> Member {
    Member {
        id: NodeId(id),
        incarnation: 1,
        revision: 0,
        disk: 1,
        client_addr: Endpoint::new("127.0.0.1", 6379),
        tls_port: 0,
        peer_addr: Endpoint::new("127.0.0.1", 16379),
        rack: None,
        vnodes: 8,
        build: "0.1.0".into(),
    }
}

/// A cluster with instant gossip and one state machine per member. Every proposal is decided immediately.
struct Cluster {
    topology: Topology,
    cores: BTreeMap<NodeId, Transition>,
    verified: BTreeMap<NodeId, Verified>,
    down: Vec<NodeId>,
    down_since: u64,
    seconds: u64,
}

impl Cluster {
    fn new(owners: u64) -> Cluster {
        let mut cluster = Cluster {
            topology: Topology::form(1, "test", 3, (1..=owners).map(member)),
            cores: BTreeMap::new(),
            verified: BTreeMap::new(),
            down: Vec::new(),
            down_since: 0,
            seconds: 10,
        };
        (1..=owners).for_each(|id| cluster.start(id));
        cluster
    }

    fn start(&mut self, id: u64) {
        self.cores.insert(NodeId(id), Transition::new(self.now()));
        self.verified.insert(NodeId(id), Verified::default());
    }

    fn join(&mut self, id: u64) {
        self.topology.admit(&member(id)).unwrap();
        self.start(id);
    }

    fn order(&mut self, id: u64, order: Order) {
        assert!(self.topology.order(NodeId(id), Version { hlc: self.clock(), node: 1 }, order));
    }

    /// Makes exactly these nodes down from now on.
    fn lose(&mut self, ids: &[u64]) {
        (self.down, self.down_since) = (ids.iter().copied().map(NodeId).collect(), self.seconds);
    }

    fn now(&self) -> MonoMicros {
        MonoMicros(self.seconds * 1_000_000)
    }

    fn clock(&self) -> Hlc {
        Hlc::from_millis(self.seconds * 1_000)
    }

    /// Advances time by one second. Requested anti-entropy sessions complete only if `repair_completes`.
    fn pass(&mut self, is_compared: bool) -> Option<Plan> {
        self.seconds += 1;
        let (now, clock, keepers) = (self.now(), self.clock(), self.topology.plan.rings().keepers);
        let known = |id: &NodeId, core: &Transition| {
            let is_up = !self.down.contains(id);
            let away =
                if is_up { Duration::ZERO } else { Duration::from_secs(self.seconds - self.down_since) };
            (*id, Known { is_up, away, progress: core.progress() })
        };
        let all: BTreeMap<NodeId, Known> = self.cores.iter().map(|(id, core)| known(id, core)).collect();
        let mut proposed = None;
        for (&node, core) in self.cores.iter_mut().filter(|(id, _)| !self.down.contains(id)) {
            let mut others = all.clone();
            others.remove(&node);
            let verified = self.verified.get_mut(&node).unwrap();
            let topology = &self.topology;
            let around = Around {
                now,
                clock,
                node,
                topology,
                keepers: &keepers,
                verified,
                hints: 0,
                received: 0,
                replace_after: REPLACE_AFTER,
                others: &others,
            };
            for effect in core.step(&around) {
                match effect {
                    Effect::Fence { epoch, .. } => core.fenced(epoch, clock),
                    Effect::Compare(_) if is_compared => {
                        let peers = others.iter().filter(|(_, known)| known.is_up);
                        peers.for_each(|(&peer, _)| verified.note(peer, &[ALL], clock));
                    }
                    Effect::Compare(_) => {}
                    Effect::Propose(plan) => proposed = Some(plan),
                }
            }
        }
        if let Some(plan) = &proposed {
            self.topology.plan = plan.clone();
        }
        proposed
    }

    /// Advances time until a plan is decided.
    fn decide(&mut self) -> Plan {
        (0..120).find_map(|_| self.pass(true)).expect("a plan is decided")
    }

    fn owners(&self) -> Vec<u64> {
        self.topology.plan.layout.owners.keys().map(|id| id.0).collect()
    }
}

#[test]
fn nodes_that_come_together_become_owners_together_in_three_steps() {
    let mut cluster = Cluster::new(3);
    assert_eq!((0..20).find_map(|_| cluster.pass(true)), None, "the ring is already in its desired state");
    cluster.join(4);
    cluster.pass(true);
    cluster.join(5);
    let fill = cluster.decide();
    assert_eq!((fill.epoch, fill.routed_since), (2, 1), "request routing has not changed yet");
    assert_eq!(fill.change.as_ref().unwrap().layout.owners.len(), 5);
    let bridge = cluster.decide();
    assert_eq!((bridge.epoch, bridge.routed_since, cluster.owners().len()), (3, 3, 3));
    let done = cluster.decide();
    assert_eq!((done.change, cluster.owners()), (None, vec![1, 2, 3, 4, 5]));
    assert_eq!((0..60).find_map(|_| cluster.pass(true)), None, "no further plan is proposed");
}

#[test]
fn nothing_goes_on_before_all_is_compared_behind_the_fences() {
    let mut cluster = Cluster::new(3);
    cluster.join(4);
    cluster.decide();
    assert_eq!((0..60).find_map(|_| cluster.pass(false)), None, "streaming has not completed");
    assert_eq!(cluster.cores[&NodeId(1)].obstacle(), Some(&Obstacle::Waiting(vec![NodeId(4)])));
    let progress = cluster.cores[&NodeId(4)].progress();
    assert_eq!((progress.percent(), progress.seconds_left(), progress.is_filled()), (0, None, false));
    cluster.decide();
    // Anti-entropy sessions from the streaming phase do not count for the bridge phase.
    assert_eq!((0..60).find_map(|_| cluster.pass(false)), None);
    cluster.decide();
    assert_eq!(cluster.owners(), [1, 2, 3, 4]);
}

#[test]
fn who_leaves_goes_only_if_enough_are_left() {
    let mut cluster = Cluster::new(3);
    cluster.order(2, Order::Leave { is_dead: false });
    assert_eq!((0..60).find_map(|_| cluster.pass(true)), None);
    let few = Obstacle::TooFew { owners: 2, replication_factor: 3 };
    assert_eq!(cluster.cores[&NodeId(1)].obstacle(), Some(&few));
    cluster.join(4);
    (0..3).for_each(|_| drop(cluster.decide()));
    assert_eq!(cluster.owners(), [1, 3, 4], "the new node replaces node 2");
}

#[test]
fn a_dead_node_is_waited_for_unless_it_is_given_up() {
    let mut cluster = Cluster::new(4);
    cluster.lose(&[2]);
    cluster.order(2, Order::Leave { is_dead: false });
    cluster.decide();
    assert_eq!((0..60).find_map(|_| cluster.pass(true)), None, "it must first hand off its data");
    cluster.order(2, Order::Own { rack: None, vnodes: 8 });
    assert_eq!(cluster.decide().change, None, "the transition is rolled back");
    cluster.order(2, Order::Leave { is_dead: true });
    (0..3).for_each(|_| drop(cluster.decide()));
    assert_eq!(cluster.owners(), [1, 3, 4]);
}

#[test]
fn a_change_can_be_taken_back_at_any_step() {
    for steps in 1..=2 {
        let mut cluster = Cluster::new(3);
        cluster.join(4);
        (0..steps).for_each(|_| drop(cluster.decide()));
        let at = Version { hlc: cluster.clock(), node: 1 };
        cluster.topology.order_no_change(at);
        let plan = cluster.decide();
        assert_eq!((plan.change, cluster.owners()), (None, vec![1, 2, 3]));
        assert_eq!((0..60).find_map(|_| cluster.pass(true)), None, "the transition does not restart");
    }
}

#[test]
fn a_lost_disk_gets_its_voice_back_by_a_decision_of_the_others() {
    let mut cluster = Cluster::new(3);
    cluster.topology.admit(&Member { incarnation: 5, ..member(2) }).unwrap();
    let plan = cluster.decide();
    assert_eq!((plan.change, plan.layout.owners[&NodeId(2)].disk), (None, 5));
}

#[test]
fn who_was_to_join_and_died_is_left_out_after_a_while() {
    let mut cluster = Cluster::new(3);
    cluster.join(4);
    cluster.decide();
    cluster.lose(&[4]);
    let plan = (0..700).find_map(|_| cluster.pass(true)).expect("the join is rolled back");
    assert_eq!((plan.change, cluster.owners()), (None, vec![1, 2, 3]));
    cluster.down.clear();
    (0..3).for_each(|_| drop(cluster.decide()));
    assert_eq!(cluster.owners(), [1, 2, 3, 4], "it joins when it returns");
}

#[test]
fn the_next_owner_proposes_if_the_first_is_silent() {
    let mut cluster = Cluster::new(4);
    cluster.join(5);
    cluster.lose(&[1]);
    assert!(cluster.decide().change.is_some());
}

#[test]
fn an_owner_that_is_away_for_long_is_replaced_and_comes_back() {
    let mut cluster = Cluster::new(4);
    cluster.lose(&[2]);
    assert_eq!((0..3_500).find_map(|_| cluster.pass(true)), None, "the replacement delay has not elapsed");
    (0..3).for_each(|_| drop((0..200).find_map(|_| cluster.pass(true)).expect("the transition advances")));
    assert_eq!(cluster.owners(), [1, 3, 4]);
    cluster.down.clear();
    (0..3).for_each(|_| drop(cluster.decide()));
    assert_eq!(cluster.owners(), [1, 2, 3, 4]);
}

#[test]
fn an_outage_of_many_is_no_death_and_nobody_goes_where_too_few_would_be_left() {
    for (owners, lost) in [(12, &[2, 3, 4][..]), (3, &[2])] {
        let mut cluster = Cluster::new(owners);
        cluster.lose(lost);
        assert_eq!((0..4_000).find_map(|_| cluster.pass(true)), None, "{owners}");
    }
}

#[test]
fn who_joins_as_another_leaves_takes_its_places() {
    let mut cluster = Cluster::new(4);
    cluster.join(5);
    cluster.order(2, Order::Leave { is_dead: false });
    (0..3).for_each(|_| drop(cluster.decide()));
    assert_eq!(
        (cluster.owners(), cluster.topology.plan.layout.owners[&NodeId(5)].tokens),
        (vec![1, 3, 4, 5], NodeId(2))
    );
    // A returning node whose tokens were inherited gets an unused set.
    cluster.order(2, Order::Own { rack: None, vnodes: 8 });
    (0..3).for_each(|_| drop(cluster.decide()));
    assert_eq!(cluster.topology.plan.layout.owners[&NodeId(2)].tokens, NodeId(5));
}

#[test]
fn an_owner_that_has_nothing_to_do_may_be_down_and_one_that_is_called_dead_meanwhile_goes() {
    let mut cluster = Cluster::new(4);
    cluster.join(5);
    cluster.decide();
    cluster.lose(&[2]);
    // Node 2 must hand off slots, and may hold writes that the other replicas lack.
    assert_eq!((0..60).find_map(|_| cluster.pass(true)), None);
    assert_eq!(cluster.cores[&NodeId(1)].obstacle(), Some(&Obstacle::Silent(vec![NodeId(2)])));
    cluster.order(2, Order::Leave { is_dead: true });
    assert_eq!(cluster.decide().change, None, "the transition is rolled back first");
    (0..3).for_each(|_| drop(cluster.decide()));
    assert_eq!(cluster.owners(), [1, 3, 4, 5]);
}
