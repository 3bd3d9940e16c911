//! How a process stores its topology and exchanges it with other nodes, and how members expire. A member
//! *expires* if it is down for longer than `tombstone-grace`, so that tombstone GC stops waiting for it. When
//! an expired member tries to connect to another node, that node rejects the connection. The member thereby
//! learns that it has expired, and rejoins with an empty store.

use std::sync::Arc;

use gyre_cluster::control::ControlInput;
use gyre_cluster::node::NodeId;
use gyre_cluster::tombstone_gc::member_expiry::ExpiryVote;
use gyre_cluster::topology::{Endpoint, Member, Topology};
use gyre_storage::{Hlc, Store};

use crate::checkers::DataLoss;
use crate::environment::Env;
use crate::event::Event;
use crate::fault::FaultEvent;
use crate::network::{LinkIndex, WORKERS, WorkerAddress};
use crate::node::{META_INCARNATION, Node, Process, node_id};
use crate::plan::RunPlan;
use crate::planted_bug::PlantedBug;
use crate::queue::{MS, Micros, SECOND};
use crate::world::World;

/// The key of the metadata record in which a store keeps the topology.
const META_TOPOLOGY: &str = "topology";
/// For this long after a node has returned from an outage, its peers may still declare it expired, because
/// they have not noticed its return yet.
const RETURN_DETECTION_TIME_MAX: Micros = 60 * SECOND;

/// The initial topology, which lists all nodes as members. Only the first `plan.initial_owner_count` nodes
/// own a share of the ring.
pub(crate) fn initial_topology(plan: &RunPlan, vnodes: u32) -> Arc<Topology> {
    let endpoint = |node| Endpoint::new(format!("node-{node}"), 6379);
    let member = |node| Member {
        id: node_id(node),
        incarnation: 1,
        revision: 0,
        disk_id: 1,
        client_addr: endpoint(node),
        tls_port: 0,
        peer_addr: endpoint(node),
        datacenter: plan.datacenters.map(|plan| plan.datacenter_of(node).to_string()).unwrap_or_default(),
        rack: None,
        vnodes,
        build: "simulated".into(),
    };
    let mut topology = Topology::bootstrap(
        1,
        "simulated",
        plan.replication_factor as u8,
        (0..plan.initial_owner_count).map(member),
    );
    for node in plan.initial_owner_count..plan.node_count {
        topology.admit(&member(node)).expect("the cluster is below its member limit");
    }
    Arc::new(topology)
}

/// Loads the topology for a starting process of node `id`. Returns `None` if the disk fails.
pub(crate) fn load_topology(store: &Store, id: NodeId, incarnation: u64, env: &Env) -> Option<Topology> {
    let stored_topology = store.meta_get(META_TOPOLOGY).ok()?.and_then(|bytes| Topology::decode(&bytes).ok());
    let mut topology = stored_topology.unwrap_or_else(|| (*env.topology).clone());
    let own_member = Member { incarnation, ..topology.members[&id].clone() };
    topology.update_member(&own_member).expect("the node is a member");
    store.meta_put(META_TOPOLOGY, &topology.encode()).ok()?;
    store.set_flush_versions(&topology.flush_versions_by_database()).ok()?;
    Some(topology)
}

/// The state with which an expired member rejoins.
struct RejoinState {
    incarnation: u64,
    clock: Hlc,
    topology: Topology,
}

impl Node {
    /// Whether this node's topology lists node `member_index` as an expired member. That node may be this
    /// node itself. Messages from an expired member are rejected.
    pub(crate) fn is_expired_member(&self, env: &Env, member_index: usize) -> bool {
        let topology = self.process.as_ref().map(|process| &process.topology);
        topology.is_some_and(|topology| {
            topology.is_expired(node_id(member_index), env.incarnations[member_index])
        })
    }

    /// Marks the member that `vote` names as expired, so that tombstone GC no longer waits for it.
    pub(crate) fn expire_member(&mut self, env: &mut Env, vote: ExpiryVote) {
        let Some(process) = &self.process else { return };
        let mut topology = process.topology.clone();
        // Planted bug (a deliberate defect that tests the checkers): tombstone GC proceeds without the
        // member, but the topology does not record that the member has expired.
        let is_recorded = env.bug != Some(PlantedBug::WatermarkNotAgreed);
        if is_recorded && topology.expire_member(vote.member, vote.incarnation) {
            self.install_topology(env, topology);
        }
    }

    /// Merges a topology that was received from a peer into this node's topology.
    pub(crate) fn merge_topology(&mut self, env: &mut Env, bytes: &[u8]) {
        let Some(process) = &self.process else { return };
        let received_topology = Topology::decode(bytes).expect("peers send valid topology documents");
        let mut topology = process.topology.clone();
        if topology.merge(&received_topology).expect("all nodes belong to one cluster").any() {
            self.install_topology(env, topology);
        }
    }

    /// Persists and applies `topology`. Returns `false` if it cannot be persisted.
    pub(crate) fn install_topology(&mut self, env: &mut Env, topology: Topology) -> bool {
        let Some(process) = &mut self.process else { return false };
        let persist_result = process.store.meta_put(META_TOPOLOGY, &topology.encode());
        if persist_result
            .and_then(|()| process.store.set_flush_versions(&topology.flush_versions_by_database()))
            .is_err()
        {
            return false;
        }
        let expired_members: Vec<usize> =
            topology.expired_members().iter().map(|member| env.node_indices[member]).collect();
        if topology.plan != process.topology.plan {
            process.rings = env.rings(&topology.plan);
            env.record_plan(&topology.plan);
            let ring = match env.bug {
                Some(PlantedBug::JointQuorumIgnored) => &process.rings.current,
                _ => &process.rings.routing,
            };
            let (ring, epoch) = (Arc::clone(ring), topology.plan.routing_epoch);
            self.for_each_coordinator(env, |core| core.set_ring(Arc::clone(&ring), epoch));
        }
        let Some(process) = &mut self.process else { return false };
        process.topology = topology;
        self.publish_topology(env);
        for member in expired_members {
            if member == self.index {
                env.queue.after(0, Event::Fault(FaultEvent::Rejoin(member)));
            } else {
                self.close_links(env, member);
            }
        }
        true
    }

    /// Passes the topology to the control plane. Under the planted bug [`PlantedBug::WatermarkNotAgreed`],
    /// the control plane gets a distorted copy, which lists every unavailable peer as expired.
    pub(crate) fn publish_topology(&mut self, env: &mut Env) {
        let Some(process) = &self.process else { return };
        let (mut topology, ring) = (process.topology.clone(), Arc::clone(&process.rings.joint));
        if env.bug == Some(PlantedBug::WatermarkNotAgreed) {
            let peers = (0..env.network.nodes).filter(|&peer| peer != self.index);
            for peer in peers.filter(|&peer| !process.control.core.is_available(node_id(peer))) {
                topology.expire_member(node_id(peer), env.incarnations[peer]);
            }
        }
        self.step_control(env, ControlInput::Topology { topology: Box::new(topology), ring });
    }

    /// Under [`PlantedBug::WatermarkNotAgreed`], updates the control plane's distorted copy of the topology.
    /// Called when a peer goes down or returns.
    pub(crate) fn republish_distorted_topology(&mut self, env: &mut Env) {
        if env.bug == Some(PlantedBug::WatermarkNotAgreed) {
            self.publish_topology(env);
        }
    }

    /// Closes every link with `peer`, in both directions.
    fn close_links(&self, env: &mut Env, peer: usize) {
        for (owner, link_peer) in [(self.index, peer), (peer, self.index)] {
            for worker in 0..WORKERS {
                let link = LinkIndex::of(WorkerAddress { node: owner, worker }, link_peer, env.network.nodes);
                if let Some(connection) = env.network.connection(link) {
                    env.queue.after(MS, Event::LinkBroken { link, connection });
                }
            }
        }
    }

    /// The state with which this node rejoins, or `None` if it is not an expired member or has no process.
    fn rejoin_state(&self, env: &Env) -> Option<RejoinState> {
        let process = self.process.as_ref().filter(|_| self.is_expired_member(env, self.index))?;
        let mut topology = process.topology.clone();
        let known_incarnation = topology.members[&node_id(self.index)].incarnation;
        let incarnation = self.incarnation.max(known_incarnation) + 1;
        topology.record_rejoin_with_empty_store(node_id(self.index), incarnation);
        Some(RejoinState { incarnation, clock: process.hlc.latest(), topology })
    }

    /// Writes the topology, the incarnation number and the clock's timestamp to the stopped node's empty
    /// store, so that its next process starts with them. Marks the store's slots as incomplete.
    fn reset_for_rejoin(&mut self, env: &Env, RejoinState { incarnation, clock, topology }: &RejoinState) {
        self.incarnation = incarnation - 1;
        self.with_store(|store| {
            let previous_incarnation = self.incarnation.to_be_bytes();
            let result = store.meta_put(META_TOPOLOGY, &topology.encode());
            result
                .and_then(|()| store.meta_put(META_INCARNATION, &previous_incarnation))
                .and_then(|()| store.persist_clock(*clock))
                .and_then(|()| self.mark_slots_incomplete(store, env))
                .expect("writes to a new disk succeed");
        });
    }
}

impl World {
    /// Whether a connection attempt from node `dialer` to node `peer` fails because one of them considers the
    /// other an expired member. If `peer` considers `dialer` expired, the two nodes exchange their
    /// topologies, so that `dialer` learns that it has expired.
    pub(crate) fn rejects_connection(&mut self, dialer: usize, peer: usize) -> bool {
        let is_expired = self.nodes[peer].is_expired_member(&self.env, dialer);
        if is_expired {
            for (from, to) in [(peer, dialer), (dialer, peer)] {
                let Some(Process { topology, .. }) = &self.nodes[from].process else { continue };
                let bytes = topology.encode();
                self.nodes[to].merge_topology(&mut self.env, &bytes);
            }
        }
        is_expired || self.nodes[dialer].is_expired_member(&self.env, peer)
    }

    /// Restarts a node with an empty store, after it has learned that it is an expired member.
    pub(crate) fn rejoin(&mut self, node: usize) {
        if self.nodes[node].is_paused {
            return self.env.queue.after(SECOND, Event::Fault(FaultEvent::Rejoin(node)));
        }
        let Some(rejoin) = self.nodes[node].rejoin_state(&self.env) else { return };
        let verdict = self.check_outage_length(node);
        self.record_if_violation(verdict);
        self.stop_node(node, 50 * MS);
        if self.env.bug != Some(PlantedBug::ExpiredMemberKeepsData) {
            self.nodes[node].lose_disk(self.plan.has_cold_disk);
        }
        self.nodes_with_failed_sync.remove(&node);
        self.nodes[node].reset_for_rejoin(&self.env, &rejoin);
        self.rows_lost_at[node] = Some(self.env.queue.now());
        if self.env.bug != Some(PlantedBug::ExpiredMemberKeepsData) {
            self.handle_data_loss(node, DataLoss::Disk);
        }
        self.report.members_rejoined += 1;
        self.env.queue.after(SECOND, Event::Fault(FaultEvent::Start(node)));
    }

    /// Checks that `node`, which has expired, was down for the whole grace period, and had not been back for
    /// long when it expired.
    fn check_outage_length(&self, node: usize) -> Result<(), String> {
        let (now, grace) = (self.env.queue.now(), self.env.tombstone_grace.unwrap_or_default());
        let (outage_start, outage_end) = self.last_outages[node].unwrap_or((now, None));
        let downtime = outage_end.unwrap_or(now) - outage_start;
        if downtime >= grace
            && outage_end.is_none_or(|outage_end| outage_end + RETURN_DETECTION_TIME_MAX > now)
        {
            return Ok(());
        }
        Err(format!("node {node} expired although it was down for only {} s", downtime / SECOND))
    }

    /// Records that the process of `node` has stopped. An outage in progress keeps its start time.
    pub(crate) fn record_outage_start(&mut self, node: usize) {
        if !matches!(self.last_outages[node], Some((_, None))) {
            self.last_outages[node] = Some((self.env.queue.now(), None));
        }
    }

    /// Records that `node` has a link again, which ends its outage if one is in progress.
    pub(crate) fn record_outage_end(&mut self, node: usize) {
        let now = self.env.queue.now();
        if let Some((_, outage_end @ None)) = &mut self.last_outages[node] {
            *outage_end = Some(now);
        }
    }

    /// Whether every replica has the newest rows of all its keys, all nodes are up, and no disk is about to
    /// lose data.
    pub(crate) fn is_fully_replicated(&self) -> bool {
        if !self.nodes_with_failed_sync.is_empty() || self.nodes.iter().any(|node| node.process.is_none()) {
            return false;
        }
        self.plan.keys.iter().enumerate().all(|(index, key)| {
            let gc_watermark = self.env.gc_watermark(key.key_ref().slot());
            let digest = |node: &usize| {
                self.nodes[*node].stored_record(key.key_ref()).apply_gc_watermark(gc_watermark).digest()
            };
            let mut replica_digests = self.checkers.key(index).replicas.iter().map(digest);
            let first_digest = replica_digests.next();
            replica_digests.all(|digest| Some(digest) == first_digest)
        })
    }
}
