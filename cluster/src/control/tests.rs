//! Tests of two connected control planes with in-memory stores.

use std::time::Duration;

use gyre_storage::{Body, Cell, Hlc, KeyRef, Row, UnixMillis, Version};

use super::*;
use crate::actor::Actor;
use crate::gossip::Liveness;
use crate::message::ClockReading;
use crate::time::Now;
use crate::topology::{Endpoint, Member};

const WALL_MS: u64 = 1_000_000;

struct Node {
    id: NodeId,
    core: Control,
    store: Arc<Store>,
    /// The effects emitted so far, in order, except messages and jobs, which are executed.
    seen: Vec<Effect>,
}

struct World {
    nodes: [Node; 2],
    now_ms: u64,
    settings: Settings,
    /// How long each job takes.
    took: Duration,
    steps: u64,
}

fn here(now_ms: u64, settings: Settings) -> Here {
    let now = Now { mono: MonoMicros(now_ms * 1_000), wall: UnixMillis(WALL_MS + now_ms) };
    let wall_us = now.wall.0 * 1_000;
    Here {
        now,
        wall_us,
        settings,
        incarnation: 1,
        clients: 0,
        are_keys_tracked: false,
        are_workers_linked: true,
        is_stopping: false,
    }
}

fn options(id: u64) -> Options {
    Options {
        node: NodeId(id),
        actor: Actor::new(id),
        random: id,
        request_timeout: Duration::from_secs(1),
        seeds: Vec::new(),
        forming: None,
    }
}

fn topology() -> Topology {
    let endpoint = |id| Endpoint::new(format!("node-{id}"), 1);
    let member = |id| Member {
        id: NodeId(id),
        incarnation: 1,
        revision: 0,
        disk: 1,
        client_addr: endpoint(id),
        tls_port: 0,
        peer_addr: endpoint(id),
        rack: None,
        vnodes: 8,
        build: String::new(),
    };
    Topology::form(1, "test", 2, [1, 2].map(member))
}

impl World {
    fn new() -> World {
        let settings = Settings { repair_interval: Duration::from_secs(5), ..Settings::default() };
        let node = |id| {
            let store = Arc::new(Store::in_memory());
            let clock = Arc::new(HybridClock::default());
            let core =
                Control::new(options(id), Arc::clone(&store), clock, &here(0, settings), &mut Vec::new());
            Node { id: NodeId(id), core, store, seen: Vec::new() }
        };
        let nodes = [node(1), node(2)];
        let mut world = World { nodes, now_ms: 0, settings, took: Duration::ZERO, steps: 0 };
        for at in 0..2 {
            let topology = topology();
            let ring = topology.plan.rings().keepers;
            world.give(at, Input::Topology { topology: Box::new(topology), ring });
            let peer = world.nodes[1 - at].id;
            world.give(at, Input::Linked { peer, is_linked: true });
        }
        world
    }

    fn give(&mut self, at: usize, input: Input) {
        self.steps += 1;
        let mut effects = Vec::new();
        let here = here(self.now_ms, self.settings);
        self.nodes[at].core.step(&here, input, &mut effects);
        for effect in effects {
            match effect {
                Effect::Send { to, bytes } => {
                    assert_eq!(to, self.nodes[1 - at].id);
                    self.give(1 - at, Input::Message { from: self.nodes[at].id, bytes });
                }
                Effect::Job(job) => {
                    let done = job.run(&self.nodes[at].store);
                    self.give(at, Input::Done { done, took: self.took });
                }
                effect => self.nodes[at].seen.push(effect),
            }
        }
    }

    /// Advances time by `ms`, from deadline to deadline.
    fn run_for(&mut self, ms: u64) {
        let end = self.now_ms + ms;
        loop {
            let (at, next) = (0..2)
                .map(|at| (at, self.nodes[at].core.next_deadline().0.div_ceil(1_000)))
                .min_by_key(|(_, next)| *next)
                .unwrap();
            if next > end {
                return self.now_ms = end;
            }
            self.now_ms = next.max(self.now_ms);
            self.give(at, Input::Tick);
        }
    }

    fn set(&self, at: usize, key: &str) {
        let store = &self.nodes[at].store;
        let mut batch = store.batch();
        let version = Version { hlc: Hlc::from_millis(WALL_MS), node: 1 };
        let (key, body) = (KeyRef::new(0, key.as_bytes()), Body::Value(b"value"));
        batch.push(&Row { key, cell: Cell::Register, version, expiry: None, body });
        store.commit(&mut batch).unwrap();
    }

    fn has(&self, at: usize, key: &str) -> bool {
        !self.nodes[at].store.read(KeyRef::new(0, key.as_bytes())).unwrap().is_absent()
    }
}

#[test]
fn time_passes_without_work_of_its_own() {
    let mut world = World::new();
    world.run_for(60_000);
    let begun = world.steps;
    world.run_for(60_000);
    let steps = world.steps - begun;
    assert!((60..6_000).contains(&steps), "two idle nodes take {steps} steps per minute");
}

#[test]
fn peers_come_to_know_each_other_and_replicas_to_agree() {
    let mut world = World::new();
    (0..50).for_each(|key| world.set(key % 2, &format!("key-{key}")));
    world.run_for(30_000);
    for at in 0..2 {
        let status = world.nodes[at].core.status(here(world.now_ms, world.settings).now);
        assert_eq!(status.peer(world.nodes[1 - at].id).unwrap().liveness, Liveness::Up);
        assert!((0..50).all(|key| world.has(at, &format!("key-{key}"))), "{status:?}");
    }
}

#[test]
fn comparing_leaves_the_processor_to_others_for_several_times_as_long() {
    let agreed_after = |took| {
        let mut world = World::new();
        world.took = took;
        (0..400).for_each(|key| world.set(key % 2, &format!("key-{key}")));
        while !(0..400).all(|key| world.has(0, &format!("key-{key}"))) {
            world.run_for(100);
            assert!(world.now_ms < 600_000);
        }
        world.now_ms
    };
    let (quick, slow) = (agreed_after(Duration::ZERO), agreed_after(Duration::from_secs(1)));
    assert!(slow > quick + 4_000, "{quick} {slow}");
}

#[test]
fn a_hint_goes_to_its_target_once_there_is_a_link() {
    let mut world = World::new();
    let (target, store) = (world.nodes[1].id, Arc::clone(&world.nodes[0].store));
    world.give(0, Input::Linked { peer: target, is_linked: false });
    let mut batch = store.batch();
    let missed = Version { hlc: Hlc::from_millis(WALL_MS), node: 1 };
    assert!(store.hint(&mut batch, target.0, KeyRef::new(0, b"key"), missed));
    store.commit(&mut batch).unwrap();
    let is_handed = |world: &World| {
        let mut seen = world.nodes[0].seen.iter();
        seen.any(|effect| matches!(effect, Effect::Replay { target: to, .. } if *to == target))
    };
    world.run_for(20_000);
    assert!(!is_handed(&world));
    world.give(0, Input::Linked { peer: target, is_linked: true });
    world.run_for(20_000);
    assert!(is_handed(&world));
}

#[test]
fn a_node_whose_clock_is_wrong_goes_by_the_others_from_the_first_stamp_on() {
    let clock = Arc::new(HybridClock::default());
    clock.set_settled(false);
    let an_hour_ahead = |now_ms| {
        let here = here(now_ms, Settings::default());
        Here {
            now: Now { wall: UnixMillis(here.now.wall.0 + 3_600_000), ..here.now },
            wall_us: here.wall_us + 3_600_000_000,
            ..here
        }
    };
    let (store, mut effects) = (Arc::new(Store::in_memory()), Vec::new());
    let mut core = Control::new(options(1), store, Arc::clone(&clock), &an_hour_ahead(0), &mut effects);
    let (topology, peer) = (Box::new(topology()), NodeId(2));
    let ring = topology.plan.rings().keepers;
    let wall_us = (WALL_MS + 30_000) * 1_000;
    let reading = ClockReading { wall_us, time_us: Some(wall_us) };
    core.step(&an_hour_ahead(0), Input::Topology { topology, ring }, &mut effects);
    core.step(&an_hour_ahead(0), Input::Linked { peer, is_linked: true }, &mut effects);
    assert!(!clock.is_settled());
    let told = Input::Clock { peer, asked_at: MonoMicros(29_999_900), reading, hlc: Hlc::ZERO };
    core.step(&an_hour_ahead(30_000), told, &mut effects);
    assert!(clock.is_settled());
    let stamped = clock.now().millis();
    assert!((WALL_MS..WALL_MS + 31_000).contains(&stamped), "{stamped}");
}

#[test]
fn peers_are_told_at_once_that_a_node_stops() {
    let mut world = World::new();
    world.run_for(10_000);
    let mut here = here(world.now_ms, world.settings);
    here.is_stopping = true;
    let mut effects = Vec::new();
    world.nodes[0].core.step(&here, Input::Tick, &mut effects);
    for effect in effects {
        let Effect::Send { bytes, .. } = effect else { continue };
        let from = world.nodes[0].id;
        world.give(1, Input::Message { from, bytes });
    }
    let is_down = |effect: &Effect| matches!(effect, Effect::Judged { down: Some(_), .. });
    assert!(world.nodes[1].seen.iter().any(is_down));
    assert!(!world.nodes[1].core.takes_rows(world.nodes[0].id));
}

#[test]
fn a_restarted_node_is_marked_up_as_soon_as_it_connects() {
    let mut world = World::new();
    world.run_for(10_000);
    let (id, peer, here) = (world.nodes[0].id, world.nodes[1].id, here(world.now_ms, world.settings));
    let deliver = |world: &mut World, effects: Vec<Effect>| {
        for effect in effects {
            let Effect::Send { bytes, .. } = effect else { continue };
            world.nodes[1].core.step(&here, Input::Message { from: id, bytes }, &mut Vec::new());
        }
    };
    let mut effects = Vec::new();
    world.nodes[0].core.step(&Here { is_stopping: true, ..here }, Input::Tick, &mut effects);
    deliver(&mut world, effects);
    assert!(!world.nodes[1].core.takes_rows(id));

    let (restarted, topology) = (Here { incarnation: 2, ..here }, Box::new(topology()));
    let store = Arc::clone(&world.nodes[0].store);
    let mut core = Control::new(options(1), store, Arc::default(), &restarted, &mut Vec::new());
    let ring = topology.plan.rings().keepers;
    // Without a link, the first gossip round reaches no peer.
    core.step(&restarted, Input::Topology { topology, ring }, &mut Vec::new());
    core.step(&restarted, Input::Tick, &mut Vec::new());
    let mut effects = Vec::new();
    core.step(&restarted, Input::Linked { peer, is_linked: true }, &mut effects);
    deliver(&mut world, effects);
    assert!(world.nodes[1].core.takes_rows(id));
}
