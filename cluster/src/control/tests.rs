//! Tests of two connected control planes with in-memory stores.

use std::time::Duration;

use gyre_storage::{Body, Cell, Hlc, KeyRef, Row, UnixMillis, Version};

use super::*;
use crate::actor::Actor;
use crate::gossip::Liveness;
use crate::message::ClockReading;
use crate::time::Now;
use crate::topology::{Endpoint, Member};

/// The wall-clock time at the start of each test.
const START_WALL_MS: u64 = 1_000_000;

struct Node {
    id: NodeId,
    control: Control,
    store: Arc<Store>,
    /// The effects emitted so far, in order. Messages and jobs are not recorded here, because
    /// `World::deliver` executes them.
    emitted_effects: Vec<ControlEffect>,
}

/// A simulated cluster of two nodes, in which messages are delivered instantly. The nodes at indexes 0 and 1
/// have IDs 1 and 2.
struct World {
    nodes: [Node; 2],
    now_ms: u64,
    settings: ControlSettings,
    /// The duration that is reported to the control plane for each storage job.
    job_duration: Duration,
    are_clients_slow: bool,
    /// How many inputs `World::deliver` has passed to the two control planes.
    input_count: u64,
}

fn context(now_ms: u64, settings: ControlSettings) -> ControlContext {
    let now = Now { mono: MonoMicros(now_ms * 1_000), wall: UnixMillis(START_WALL_MS + now_ms) };
    let wall_us = now.wall.0 * 1_000;
    ControlContext {
        now,
        wall_us,
        settings,
        incarnation: 1,
        are_keys_tracked: false,
        do_workers_have_same_peers: true,
        is_stopping: false,
        foreground: super::ForegroundCounts::default(),
    }
}

fn options(id: u64) -> ControlOptions {
    ControlOptions {
        datacenter: String::new(),
        shipping_queue: Arc::default(),
        node: NodeId(id),
        actor: Actor::new(id),
        random_seed: id,
        request_timeout: Duration::from_secs(1),
        seeds: Vec::new(),
        bootstrap: None,
    }
}

fn topology() -> Topology {
    let endpoint = |id| Endpoint::new(format!("node-{id}"), 1);
    let member = |id| Member {
        id: NodeId(id),
        incarnation: 1,
        revision: 0,
        disk_id: 1,
        client_addr: endpoint(id),
        tls_port: 0,
        peer_addr: endpoint(id),
        rack: None,
        vnodes: 8,
        datacenter: String::new(),
        build: String::new(),
    };
    Topology::bootstrap(1, "test", 2, [1, 2].map(member))
}

impl World {
    fn new() -> World {
        let settings =
            ControlSettings { repair_interval: Duration::from_secs(5), ..ControlSettings::default() };
        let node = |id| {
            let store = Arc::new(Store::in_memory());
            let clock = Arc::new(HybridClock::default());
            let control =
                Control::new(options(id), Arc::clone(&store), clock, &context(0, settings), &mut Vec::new());
            Node { id: NodeId(id), control, store, emitted_effects: Vec::new() }
        };
        let nodes = [node(1), node(2)];
        let mut world = World {
            nodes,
            now_ms: 0,
            settings,
            job_duration: Duration::ZERO,
            are_clients_slow: false,
            input_count: 0,
        };
        for node_index in 0..2 {
            let topology = topology();
            let ring = topology.plan.rings().joint;
            world.deliver(node_index, ControlInput::Topology { topology: Box::new(topology), ring });
            let peer = world.nodes[1 - node_index].id;
            world.deliver(node_index, ControlInput::LinkChanged { peer, is_linked: true });
        }
        world
    }

    /// Passes `input` to a node, and immediately executes the resulting messages and storage jobs.
    fn deliver(&mut self, node_index: usize, input: ControlInput) {
        self.input_count += 1;
        let mut effects = Vec::new();
        let slow_commands = if self.are_clients_slow { self.now_ms } else { 0 };
        let foreground = super::ForegroundCounts { commands: self.now_ms, slow_commands };
        let context = ControlContext { foreground, ..context(self.now_ms, self.settings) };
        self.nodes[node_index].control.step(&context, input, &mut effects);
        for effect in effects {
            match effect {
                ControlEffect::Send { to, bytes } => {
                    assert_eq!(to, self.nodes[1 - node_index].id);
                    self.deliver(
                        1 - node_index,
                        ControlInput::Message { from: self.nodes[node_index].id, bytes },
                    );
                }
                ControlEffect::Job(job) => {
                    let result = job.run(&self.nodes[node_index].store);
                    self.deliver(node_index, ControlInput::JobDone { result, elapsed: self.job_duration });
                }
                effect => self.nodes[node_index].emitted_effects.push(effect),
            }
        }
    }

    /// Advances time by `ms` milliseconds, and delivers a tick to each node whenever one of its timers is
    /// due.
    fn run_for(&mut self, ms: u64) {
        let end_ms = self.now_ms + ms;
        loop {
            let (node_index, deadline_ms) = (0..2)
                .map(|node_index| {
                    (node_index, self.nodes[node_index].control.next_deadline().0.div_ceil(1_000))
                })
                .min_by_key(|(_, deadline_ms)| *deadline_ms)
                .unwrap();
            if deadline_ms > end_ms {
                return self.now_ms = end_ms;
            }
            self.now_ms = deadline_ms.max(self.now_ms);
            self.deliver(node_index, ControlInput::Tick);
        }
    }

    /// Writes `key` directly to the store of one node, so that the other node lacks it.
    fn write_key(&self, node_index: usize, key: &str) {
        let store = &self.nodes[node_index].store;
        let mut batch = store.batch();
        let version = Version { hlc: Hlc::from_millis(START_WALL_MS), node: 1 };
        let (key, body) = (KeyRef::new(0, key.as_bytes()), Body::Value(b"value"));
        batch.push(&Row { key, cell: Cell::Register, version, expiry: None, body });
        store.commit(&mut batch).unwrap();
    }

    fn has_key(&self, node_index: usize, key: &str) -> bool {
        !self.nodes[node_index].store.read(KeyRef::new(0, key.as_bytes())).unwrap().is_absent()
    }
}

#[test]
fn an_idle_control_plane_wakes_up_infrequently() {
    let mut world = World::new();
    world.run_for(60_000);
    let initial_count = world.input_count;
    world.run_for(60_000);
    let input_count = world.input_count - initial_count;
    assert!((60..6_000).contains(&input_count), "two idle nodes handled {input_count} inputs in one minute");
}

#[test]
fn the_lag_of_a_datacenter_that_was_never_reached_counts_from_the_start_of_the_node() {
    let (settings, clock) = (ControlSettings::default(), Arc::new(HybridClock::default()));
    let members = topology().members.into_values();
    let members = members.map(|member| Member { datacenter: format!("dc{}", member.id.0), ..member });
    let topology = Box::new(Topology::bootstrap(1, "test", 1, members));
    let (ring, effects) = (topology.plan.rings().joint, &mut Vec::new());
    let options = ControlOptions { datacenter: "dc1".into(), ..options(1) };
    clock.set_trusted(false);
    let store = Arc::new(Store::in_memory());
    let mut control = Control::new(options, store, Arc::clone(&clock), &context(0, settings), effects);
    control.step(&context(0, settings), ControlInput::Topology { topology, ring }, effects);
    control.step(&context(0, settings), ControlInput::Tick, effects);
    clock.set_trusted(true);
    control.step(&context(7_000, settings), ControlInput::Tick, effects);
    assert_eq!(control.datacenters.statuses[0].lag, Duration::from_secs(7));
}

#[test]
fn peers_see_each_other_as_up_and_replicas_converge() {
    let mut world = World::new();
    (0..50).for_each(|key| world.write_key(key % 2, &format!("key-{key}")));
    world.run_for(30_000);
    for node_index in 0..2 {
        let status = world.nodes[node_index].control.status(context(world.now_ms, world.settings).now);
        assert_eq!(status.peer(world.nodes[1 - node_index].id).unwrap().liveness, Liveness::Up);
        assert!((0..50).all(|key| world.has_key(node_index, &format!("key-{key}"))), "{status:?}");
    }
}

#[test]
fn anti_entropy_is_throttled_when_its_storage_jobs_and_the_clients_are_slow() {
    let convergence_time_ms = |job_duration, are_clients_slow| {
        let mut world = World::new();
        (world.job_duration, world.are_clients_slow) = (job_duration, are_clients_slow);
        (0..400).for_each(|key| world.write_key(key % 2, &format!("key-{key}")));
        while !(0..400).all(|key| world.has_key(0, &format!("key-{key}"))) {
            world.run_for(100);
            assert!(world.now_ms < 600_000);
        }
        world.now_ms
    };
    let (fast_jobs_ms, slow_jobs_ms) =
        (convergence_time_ms(Duration::ZERO, true), convergence_time_ms(Duration::from_secs(1), true));
    assert_eq!(convergence_time_ms(Duration::from_secs(1), false), fast_jobs_ms);
    assert!(
        slow_jobs_ms > fast_jobs_ms + 4_000,
        "converged after {fast_jobs_ms} ms with fast jobs, {slow_jobs_ms} ms with slow ones"
    );
}

#[test]
fn a_hint_is_replayed_once_its_target_is_connected() {
    let mut world = World::new();
    let (target, store) = (world.nodes[1].id, Arc::clone(&world.nodes[0].store));
    world.deliver(0, ControlInput::LinkChanged { peer: target, is_linked: false });
    let mut batch = store.batch();
    let missed_version = Version { hlc: Hlc::from_millis(START_WALL_MS), node: 1 };
    assert!(store.add_hint(&mut batch, target.0, KeyRef::new(0, b"key"), missed_version));
    store.commit(&mut batch).unwrap();
    let is_replayed = |world: &World| {
        let mut emitted_effects = world.nodes[0].emitted_effects.iter();
        emitted_effects
            .any(|effect| matches!(effect, ControlEffect::ReplayHints { target: to, .. } if *to == target))
    };
    world.run_for(20_000);
    assert!(!is_replayed(&world));
    world.deliver(0, ControlInput::LinkChanged { peer: target, is_linked: true });
    world.run_for(20_000);
    assert!(is_replayed(&world));
}

#[test]
fn a_node_with_a_wrong_clock_uses_the_cluster_time_even_for_its_first_timestamp() {
    let clock = Arc::new(HybridClock::default());
    clock.set_trusted(false);
    let context_an_hour_ahead = |now_ms| {
        let context = context(now_ms, ControlSettings::default());
        ControlContext {
            now: Now { wall: UnixMillis(context.now.wall.0 + 3_600_000), ..context.now },
            wall_us: context.wall_us + 3_600_000_000,
            ..context
        }
    };
    let (store, mut effects) = (Arc::new(Store::in_memory()), Vec::new());
    let mut control =
        Control::new(options(1), store, Arc::clone(&clock), &context_an_hour_ahead(0), &mut effects);
    let (topology, peer) = (Box::new(topology()), NodeId(2));
    let ring = topology.plan.rings().joint;
    let wall_us = (START_WALL_MS + 30_000) * 1_000;
    let reading = ClockReading { wall_us, cluster_time_us: Some(wall_us) };
    control.step(&context_an_hour_ahead(0), ControlInput::Topology { topology, ring }, &mut effects);
    control.step(
        &context_an_hour_ahead(0),
        ControlInput::LinkChanged { peer, is_linked: true },
        &mut effects,
    );
    assert!(!clock.is_trusted());
    let input = ControlInput::ClockReading { peer, sent_at: MonoMicros(29_999_900), reading, hlc: Hlc::ZERO };
    control.step(&context_an_hour_ahead(30_000), input, &mut effects);
    assert!(clock.is_trusted());
    let hlc_ms = clock.latest().millis();
    assert!((START_WALL_MS..START_WALL_MS + 31_000).contains(&hlc_ms), "{hlc_ms}");
}

#[test]
fn peers_are_notified_immediately_of_a_shutdown() {
    let mut world = World::new();
    world.run_for(10_000);
    let mut context = context(world.now_ms, world.settings);
    context.is_stopping = true;
    let mut effects = Vec::new();
    world.nodes[0].control.step(&context, ControlInput::Tick, &mut effects);
    for effect in effects {
        let ControlEffect::Send { bytes, .. } = effect else { continue };
        let from = world.nodes[0].id;
        world.deliver(1, ControlInput::Message { from, bytes });
    }
    let is_down =
        |effect: &ControlEffect| matches!(effect, ControlEffect::PeerLiveness { down_cause: Some(_), .. });
    assert!(world.nodes[1].emitted_effects.iter().any(is_down));
    assert!(!world.nodes[1].control.is_available(world.nodes[0].id));
}

#[test]
fn a_restarted_node_is_marked_up_as_soon_as_it_connects() {
    let mut world = World::new();
    world.run_for(10_000);
    let (id, peer, context) = (world.nodes[0].id, world.nodes[1].id, context(world.now_ms, world.settings));
    let deliver_to_peer = |world: &mut World, effects: Vec<ControlEffect>| {
        for effect in effects {
            let ControlEffect::Send { bytes, .. } = effect else { continue };
            world.nodes[1].control.step(&context, ControlInput::Message { from: id, bytes }, &mut Vec::new());
        }
    };
    let mut effects = Vec::new();
    world.nodes[0].control.step(
        &ControlContext { is_stopping: true, ..context },
        ControlInput::Tick,
        &mut effects,
    );
    deliver_to_peer(&mut world, effects);
    assert!(!world.nodes[1].control.is_available(id));

    let (restarted_context, topology) = (ControlContext { incarnation: 2, ..context }, Box::new(topology()));
    let store = Arc::clone(&world.nodes[0].store);
    let mut control = Control::new(options(1), store, Arc::default(), &restarted_context, &mut Vec::new());
    let ring = topology.plan.rings().joint;
    // Without a link, the first gossip round reaches no peer.
    control.step(&restarted_context, ControlInput::Topology { topology, ring }, &mut Vec::new());
    control.step(&restarted_context, ControlInput::Tick, &mut Vec::new());
    let mut effects = Vec::new();
    control.step(&restarted_context, ControlInput::LinkChanged { peer, is_linked: true }, &mut effects);
    deliver_to_peer(&mut world, effects);
    assert!(world.nodes[1].control.is_available(id));
}
