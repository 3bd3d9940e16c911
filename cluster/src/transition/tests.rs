//! Tests of the ring transition state machine: which node proposes which plan, and when it does so. A *plan*
//! states which nodes own the ring, and the phase of any transition in progress (*streaming*, then *joint*).

use gyre_storage::{SLOTS, SlotRange, Version};

use super::*;
use crate::topology::{Directive, Endpoint, Member};

const REPLACE_AFTER: Duration = Duration::from_secs(3_600);
const ALL_SLOTS: SlotRange = SlotRange { first: 0, last: SLOTS - 1 };

fn member(id: u64) -> Member {
    Member {
        id: NodeId(id),
        incarnation: 1,
        revision: 0,
        disk_id: 1,
        client_addr: Endpoint::new("127.0.0.1", 6379),
        tls_port: 0,
        peer_addr: Endpoint::new("127.0.0.1", 16379),
        rack: None,
        vnodes: 8,
        datacenter: String::new(),
        build: "0.1.0".into(),
    }
}

/// A cluster with instant gossip and one state machine per member. Every proposal is decided immediately.
struct Cluster {
    topology: Topology,
    /// The state machine of each member.
    cores: BTreeMap<NodeId, TransitionCore>,
    /// For each member, the start times of the anti-entropy sessions that it has completed.
    verified_times: BTreeMap<NodeId, VerifiedTimes>,
    down_nodes: Vec<NodeId>,
    /// The value of `now_s` when the nodes in `down_nodes` went down.
    down_since_s: u64,
    /// The current simulated time, in seconds.
    now_s: u64,
}

impl Cluster {
    fn new(owner_count: u64) -> Cluster {
        let mut cluster = Cluster {
            topology: Topology::bootstrap(1, "test", 3, (1..=owner_count).map(member)),
            cores: BTreeMap::new(),
            verified_times: BTreeMap::new(),
            down_nodes: Vec::new(),
            down_since_s: 0,
            now_s: 10,
        };
        (1..=owner_count).for_each(|id| cluster.start(id));
        cluster
    }

    fn start(&mut self, id: u64) {
        self.cores.insert(NodeId(id), TransitionCore::new(self.now()));
        self.verified_times.insert(NodeId(id), VerifiedTimes::default());
    }

    fn join(&mut self, id: u64) {
        self.topology.admit(&member(id)).unwrap();
        self.start(id);
    }

    fn set_directive(&mut self, id: u64, directive: Directive) {
        assert!(self.topology.set_directive(NodeId(id), Version { hlc: self.clock(), node: 1 }, directive));
    }

    /// Marks the nodes `ids` as down from now on, and all other nodes as up.
    fn set_down(&mut self, ids: &[u64]) {
        (self.down_nodes, self.down_since_s) = (ids.iter().copied().map(NodeId).collect(), self.now_s);
    }

    fn now(&self) -> MonoMicros {
        MonoMicros(self.now_s * 1_000_000)
    }

    fn clock(&self) -> Hlc {
        Hlc::from_millis(self.now_s * 1_000)
    }

    /// Advances time by one second, and returns the plan that was decided in that second, if any. The
    /// anti-entropy sessions that the nodes request complete only if `repair_completes` is `true`.
    fn run_one_second(&mut self, repair_completes: bool) -> Option<Plan> {
        self.now_s += 1;
        let (now, clock, joint_ring) = (self.now(), self.clock(), self.topology.plan.rings().joint);
        let view = |id: &NodeId, core: &TransitionCore| {
            let is_up = !self.down_nodes.contains(id);
            let downtime =
                if is_up { Duration::ZERO } else { Duration::from_secs(self.now_s - self.down_since_s) };
            (*id, MemberView { is_up, downtime, progress: core.progress() })
        };
        let views: BTreeMap<NodeId, MemberView> =
            self.cores.iter().map(|(id, core)| view(id, core)).collect();
        let mut proposed_plan = None;
        for (&node, core) in self.cores.iter_mut().filter(|(id, _)| !self.down_nodes.contains(id)) {
            let mut other_members = views.clone();
            other_members.remove(&node);
            let verified_times = self.verified_times.get_mut(&node).unwrap();
            let topology = &self.topology;
            let context = TransitionContext {
                now,
                clock,
                node,
                topology,
                joint_ring: &joint_ring,
                verified_times,
                hinted_key_count: 0,
                bytes_received: 0,
                replace_after: REPLACE_AFTER,
                other_members: &other_members,
            };
            for effect in core.step(&context) {
                match effect {
                    TransitionEffect::Fence { epoch, .. } => core.on_fenced(epoch, clock),
                    TransitionEffect::Repair(_) if repair_completes => {
                        let peers = other_members.iter().filter(|(_, view)| view.is_up);
                        peers.for_each(|(&peer, _)| verified_times.record(peer, &[ALL_SLOTS], clock));
                    }
                    TransitionEffect::Repair(_) => {}
                    TransitionEffect::Propose(plan) => proposed_plan = Some(plan),
                }
            }
        }
        if let Some(plan) = &proposed_plan {
            self.topology.plan = plan.clone();
        }
        proposed_plan
    }

    /// Advances time until a plan is decided. A whole transition takes three plans: one for each of its two
    /// phases, and one that completes it.
    fn run_until_next_plan(&mut self) -> Plan {
        (0..120).find_map(|_| self.run_one_second(true)).expect("a plan is decided")
    }

    fn owners(&self) -> Vec<u64> {
        self.topology.plan.layout.owners.keys().map(|id| id.0).collect()
    }
}

#[test]
fn nodes_that_join_together_become_owners_in_a_single_transition() {
    let mut cluster = Cluster::new(3);
    assert_eq!(
        (0..20).find_map(|_| cluster.run_one_second(true)),
        None,
        "the ring is already in its desired state"
    );
    cluster.join(4);
    cluster.run_one_second(true);
    cluster.join(5);
    let streaming = cluster.run_until_next_plan();
    assert_eq!((streaming.epoch, streaming.routing_epoch), (2, 1), "request routing has not changed yet");
    assert_eq!(streaming.transition.as_ref().unwrap().target_layout.owners.len(), 5);
    let joint = cluster.run_until_next_plan();
    assert_eq!((joint.epoch, joint.routing_epoch, cluster.owners().len()), (3, 3, 3));
    let done = cluster.run_until_next_plan();
    assert_eq!((done.transition, cluster.owners()), (None, vec![1, 2, 3, 4, 5]));
    assert_eq!((0..60).find_map(|_| cluster.run_one_second(true)), None, "no further plan is proposed");
}

#[test]
fn each_phase_waits_for_anti_entropy_sessions_that_started_in_that_phase() {
    let mut cluster = Cluster::new(3);
    cluster.join(4);
    cluster.run_until_next_plan();
    assert_eq!((0..60).find_map(|_| cluster.run_one_second(false)), None, "streaming has not completed");
    assert_eq!(
        cluster.cores[&NodeId(1)].blocked_reason(),
        Some(&BlockedReason::WaitingForNodes(vec![NodeId(4)]))
    );
    let progress = cluster.cores[&NodeId(4)].progress();
    assert_eq!((progress.percent(), progress.seconds_left(), progress.is_complete()), (0, None, false));
    cluster.run_until_next_plan();
    // Anti-entropy sessions from the streaming phase do not count for the joint phase.
    assert_eq!((0..60).find_map(|_| cluster.run_one_second(false)), None);
    cluster.run_until_next_plan();
    assert_eq!(cluster.owners(), [1, 2, 3, 4]);
}

#[test]
fn a_node_leaves_only_if_enough_owners_remain() {
    let mut cluster = Cluster::new(3);
    cluster.set_directive(2, Directive::Leave { is_dead: false });
    assert_eq!((0..60).find_map(|_| cluster.run_one_second(true)), None);
    let too_few = BlockedReason::TooFewOwners { owners: 2, replication_factor: 3 };
    assert_eq!(cluster.cores[&NodeId(1)].blocked_reason(), Some(&too_few));
    cluster.join(4);
    (0..3).for_each(|_| drop(cluster.run_until_next_plan()));
    assert_eq!(cluster.owners(), [1, 3, 4], "the new node replaces node 2");
}

#[test]
fn a_node_that_is_down_cannot_be_removed_unless_it_is_declared_dead() {
    let mut cluster = Cluster::new(4);
    cluster.set_down(&[2]);
    cluster.set_directive(2, Directive::Leave { is_dead: false });
    cluster.run_until_next_plan();
    assert_eq!((0..60).find_map(|_| cluster.run_one_second(true)), None, "node 2 must hand off its data");
    cluster.set_directive(2, Directive::OwnShare { rack: None, vnodes: 8 });
    assert_eq!(cluster.run_until_next_plan().transition, None, "the transition is rolled back");
    cluster.set_directive(2, Directive::Leave { is_dead: true });
    (0..3).for_each(|_| drop(cluster.run_until_next_plan()));
    assert_eq!(cluster.owners(), [1, 3, 4]);
}

#[test]
fn a_transition_can_be_canceled_in_either_phase() {
    for phases_started in 1..=2 {
        let mut cluster = Cluster::new(3);
        cluster.join(4);
        (0..phases_started).for_each(|_| drop(cluster.run_until_next_plan()));
        let version = Version { hlc: cluster.clock(), node: 1 };
        cluster.topology.cancel_pending_changes(version);
        let plan = cluster.run_until_next_plan();
        assert_eq!((plan.transition, cluster.owners()), (None, vec![1, 2, 3]));
        assert_eq!(
            (0..60).find_map(|_| cluster.run_one_second(true)),
            None,
            "the transition does not restart"
        );
    }
}

#[test]
fn an_owner_that_lost_its_disk_regains_its_vote_in_a_new_plan() {
    let mut cluster = Cluster::new(3);
    cluster.topology.admit(&Member { incarnation: 5, ..member(2) }).unwrap();
    let plan = cluster.run_until_next_plan();
    assert_eq!((plan.transition, plan.layout.owners[&NodeId(2)].disk_id), (None, 5));
}

#[test]
fn a_join_is_rolled_back_if_the_joining_node_stays_down() {
    let mut cluster = Cluster::new(3);
    cluster.join(4);
    cluster.run_until_next_plan();
    cluster.set_down(&[4]);
    let plan = (0..700).find_map(|_| cluster.run_one_second(true)).expect("the join is rolled back");
    assert_eq!((plan.transition, cluster.owners()), (None, vec![1, 2, 3]));
    cluster.down_nodes.clear();
    (0..3).for_each(|_| drop(cluster.run_until_next_plan()));
    assert_eq!(cluster.owners(), [1, 2, 3, 4], "node 4 joins when it returns");
}

#[test]
fn another_owner_proposes_the_plan_if_the_owner_with_the_lowest_id_is_down() {
    let mut cluster = Cluster::new(4);
    cluster.join(5);
    cluster.set_down(&[1]);
    assert!(cluster.run_until_next_plan().transition.is_some());
}

#[test]
fn an_owner_that_stays_down_is_replaced_and_rejoins_when_it_returns() {
    let mut cluster = Cluster::new(4);
    cluster.set_down(&[2]);
    assert_eq!(
        (0..3_500).find_map(|_| cluster.run_one_second(true)),
        None,
        "the replacement delay has not elapsed"
    );
    (0..3).for_each(|_| {
        drop((0..200).find_map(|_| cluster.run_one_second(true)).expect("the transition advances"));
    });
    assert_eq!(cluster.owners(), [1, 3, 4]);
    cluster.down_nodes.clear();
    (0..3).for_each(|_| drop(cluster.run_until_next_plan()));
    assert_eq!(cluster.owners(), [1, 2, 3, 4]);
}

#[test]
fn no_owner_is_replaced_during_a_mass_outage_or_if_too_few_would_remain() {
    for (owner_count, down_nodes) in [(12, &[2, 3, 4][..]), (3, &[2])] {
        let mut cluster = Cluster::new(owner_count);
        cluster.set_down(down_nodes);
        assert_eq!(
            (0..4_000).find_map(|_| cluster.run_one_second(true)),
            None,
            "a cluster of {owner_count} owners"
        );
    }
}

#[test]
fn a_joining_node_inherits_the_tokens_of_a_departing_node() {
    let mut cluster = Cluster::new(4);
    cluster.join(5);
    cluster.set_directive(2, Directive::Leave { is_dead: false });
    (0..3).for_each(|_| drop(cluster.run_until_next_plan()));
    assert_eq!(
        (cluster.owners(), cluster.topology.plan.layout.owners[&NodeId(5)].token_source),
        (vec![1, 3, 4, 5], NodeId(2))
    );
    // Node 5 has inherited the tokens of node 2. When node 2 returns, it therefore gets the tokens that are
    // derived from node 5's ID, which no node uses.
    cluster.set_directive(2, Directive::OwnShare { rack: None, vnodes: 8 });
    (0..3).for_each(|_| drop(cluster.run_until_next_plan()));
    assert_eq!(cluster.topology.plan.layout.owners[&NodeId(2)].token_source, NodeId(5));
}

#[test]
fn an_owner_that_is_down_and_must_hand_off_data_blocks_a_transition_until_declared_dead() {
    let mut cluster = Cluster::new(4);
    cluster.join(5);
    cluster.run_until_next_plan();
    cluster.set_down(&[2]);
    // Node 2 must hand off slots, and may hold writes that the other replicas lack.
    assert_eq!((0..60).find_map(|_| cluster.run_one_second(true)), None);
    assert_eq!(
        cluster.cores[&NodeId(1)].blocked_reason(),
        Some(&BlockedReason::HandoffOwnersDown(vec![NodeId(2)]))
    );
    cluster.set_directive(2, Directive::Leave { is_dead: true });
    assert_eq!(cluster.run_until_next_plan().transition, None, "the transition is rolled back first");
    (0..3).for_each(|_| drop(cluster.run_until_next_plan()));
    assert_eq!(cluster.owners(), [1, 3, 4, 5]);
}
