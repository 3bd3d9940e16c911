//! Step-by-step gossip tests on a few nodes, with messages delivered explicitly. Node IDs start at 1, so
//! `nodes[0]` is node 1. An exchange between two nodes consists of the messages SYN, ACK and, if needed,
//! ACK2.

mod large;
mod properties;

use super::*;
use crate::ring::VNODES_DEFAULT;
use crate::tombstone_gc::member_expiry::ExpiryVote;
use crate::topology::{Directive, Endpoint, Member};
use crate::transition::TransitionProgress;
use gyre_storage::{Hlc, UnixMillis};

const START: MonoMicros = MonoMicros(1_000_000_000);

fn id(raw_id: u64) -> NodeId {
    NodeId(raw_id)
}

fn topology(ids: impl IntoIterator<Item = u64>) -> Topology {
    let members = ids.into_iter().map(|raw_id| Member {
        id: id(raw_id),
        incarnation: 1,
        revision: 0,
        disk_id: 1,
        client_addr: Endpoint::new("host", 1),
        tls_port: 0,
        peer_addr: Endpoint::new("host", 2),
        rack: None,
        vnodes: VNODES_DEFAULT,
        datacenter: String::new(),
        build: String::new(),
    });
    Topology::bootstrap(7, "test", 3, members)
}

/// Expiry votes that differ for each `number`.
fn votes(number: u64) -> Vec<ExpiryVote> {
    vec![ExpiryVote { member: id(99), incarnation: number }]
}

/// The liveness of a peer according to `gossip`, or `Unknown` for a non-member.
fn liveness(gossip: &Gossip, raw_id: u64) -> Liveness {
    gossip.peer(id(raw_id), START).map_or(Liveness::Unknown, |peer| peer.liveness)
}

fn node_state(raw_id: u64) -> NodeState {
    NodeState {
        shipping: crate::shipping::ShippingState::default(),
        is_stopping: false,
        topology_fingerprint: TopologyFingerprint::default(),
        oldest_hint_at: None,
        hint_targets: HintTargetSet::default(),
        retention_floor: None,
        expiry_votes: votes(raw_id),
        store_health: StoreHealth::Healthy,
        is_incomplete: false,
        progress: TransitionProgress::default(),
    }
}

fn node(raw_id: u64, incarnation: u64, topology: &Topology, now: MonoMicros) -> Gossip {
    let settings = GossipSettings::default();
    let options = GossipOptions {
        id: id(raw_id),
        incarnation,
        node_state: node_state(raw_id),
        settings,
        random_seed: raw_id,
    };
    Gossip::new(options, topology, now)
}

/// Creates a cluster of nodes with the IDs 1 to `count`. Node 1 is at index 0.
fn nodes(count: u64) -> Vec<Gossip> {
    let topology = topology(1..=count);
    (1..=count).map(|raw_id| node(raw_id, 1, &topology, START)).collect()
}

fn id_of(gossip: &Gossip) -> NodeId {
    gossip.members.own().id
}

fn at(ms: u64) -> MonoMicros {
    START.plus_millis(ms)
}

/// Calls [`Gossip::tick`] on `nodes[from]`, and returns the messages that the node sends and its other
/// effects.
fn tick(
    nodes: &mut [Gossip],
    from: usize,
    now: MonoMicros,
) -> (Vec<(NodeId, GossipMessage)>, Vec<GossipEffect>) {
    let mut effects = Vec::new();
    nodes[from].tick(now, &mut effects);
    split_effects(effects)
}

fn split_effects(effects: Vec<GossipEffect>) -> (Vec<(NodeId, GossipMessage)>, Vec<GossipEffect>) {
    let (mut messages, mut other_effects) = (Vec::new(), Vec::new());
    for effect in effects {
        match effect {
            GossipEffect::Send { to, message } => messages.push((to, message)),
            other => other_effects.push(other),
        }
    }
    (messages, other_effects)
}

/// Encodes, decodes and delivers `message`. Returns the reply and the receiver's other effects.
fn deliver(
    to: &mut Gossip,
    from: NodeId,
    message: &GossipMessage,
    now: MonoMicros,
) -> (Option<GossipMessage>, Vec<GossipEffect>) {
    let mut bytes = Vec::new();
    message.encode(&mut bytes);
    assert!(bytes.len() <= MESSAGE_BYTES_MAX);
    let message = GossipMessage::decode(&bytes).expect("an encoded message decodes");
    let mut effects = Vec::new();
    to.receive(now, from, &message, &mut effects);
    let (mut messages, other_effects) = split_effects(effects);
    assert!(messages.len() <= 1);
    (messages.pop().map(|(_, message)| message), other_effects)
}

/// Runs a complete exchange from `nodes[from]` to `nodes[to]`, and returns the effects at the initiator and
/// those at the responder.
fn exchange(
    nodes: &mut [Gossip],
    from: usize,
    to: usize,
    now: MonoMicros,
) -> (Vec<GossipEffect>, Vec<GossipEffect>) {
    let (initiator, responder) = (id_of(&nodes[from]), id_of(&nodes[to]));
    let syn = nodes[from].build_syn();
    let (ack, mut responder_effects) = deliver(&mut nodes[to], initiator, &syn, now);
    let (ack2, initiator_effects) =
        deliver(&mut nodes[from], responder, &ack.expect("a SYN gets an ACK"), now);
    if let Some(ack2) = ack2 {
        let (response, more_effects) = deliver(&mut nodes[to], initiator, &ack2, now);
        assert_eq!(response, None);
        responder_effects.extend(more_effects);
    }
    (initiator_effects, responder_effects)
}

/// Between the times `from_ms` and `until_ms`, sends one heartbeat per second from `nodes[from]` to
/// `nodes[to]`, and to no other node. Returns the effects at `nodes[to]`.
fn send_heartbeats(
    nodes: &mut [Gossip],
    from: usize,
    to: usize,
    from_ms: u64,
    until_ms: u64,
) -> Vec<GossipEffect> {
    let mut effects = Vec::new();
    for ms in (from_ms..=until_ms).step_by(1_000) {
        nodes[from].tick(at(ms), &mut Vec::new());
        effects.extend(tick(nodes, to, at(ms)).1);
        effects.extend(exchange(nodes, from, to, at(ms)).1);
    }
    effects
}

/// Calls [`Gossip::tick`] once per second from `from_ms` until `until_ms`, without delivering any messages.
/// Returns the effects other than messages, with their times.
fn tick_in_isolation(gossip: &mut Gossip, from_ms: u64, until_ms: u64) -> Vec<(u64, GossipEffect)> {
    let mut timed_effects = Vec::new();
    for ms in (from_ms..=until_ms).step_by(1_000) {
        let mut effects = Vec::new();
        gossip.tick(at(ms), &mut effects);
        timed_effects.extend(split_effects(effects).1.into_iter().map(|effect| (ms, effect)));
    }
    timed_effects
}

#[test]
fn one_exchange_makes_two_nodes_mark_each_other_up() {
    let mut nodes = nodes(2);
    assert_eq!(liveness(&nodes[0], 2), Liveness::Unknown);
    assert_eq!(nodes[0].phi(id(2), START), None);
    let (node_1_effects, peer_effects) = exchange(&mut nodes, 0, 1, START);
    assert_eq!(
        (node_1_effects, peer_effects),
        (vec![GossipEffect::Up { peer: id(2) }], vec![GossipEffect::Up { peer: id(1) }])
    );
    for (observer, observed) in [(0, 1), (1, 0)] {
        let peer = id_of(&nodes[observed]);
        let view = nodes[observer].peer(peer, START).unwrap();
        assert_eq!(view.node_state, nodes[observed].peer(peer, START).unwrap().node_state);
        assert!(view.node_state.is_some());
        assert_eq!(view.liveness, Liveness::Up);
        assert_eq!(nodes[observer].phi(peer, START), Some(0.0));
    }
}

#[test]
fn an_exchange_without_changes_sends_no_deltas_and_no_ack2() {
    let mut nodes = nodes(3);
    exchange(&mut nodes, 0, 1, START);
    let syn = nodes[0].build_syn();
    let (ack, _) = deliver(&mut nodes[1], id(1), &syn, at(10));
    let ack = ack.unwrap();
    assert!(ack.deltas.is_empty());
    assert_eq!(ack.digests.len(), 1, "the ACK has only the responder's own digest: {ack:?}");
    assert_eq!(deliver(&mut nodes[0], id(2), &ack, at(20)).0, None);
}

#[test]
fn only_the_changed_entry_is_sent() {
    let mut nodes = nodes(2);
    exchange(&mut nodes, 0, 1, START);
    nodes[0].set_node_state(START, NodeState { expiry_votes: votes(7), ..node_state(1) });
    let syn = nodes[1].build_syn();
    let (ack, _) = deliver(&mut nodes[0], id(2), &syn, START);
    let ack = ack.unwrap();
    assert_eq!(ack.deltas.len(), 1);
    assert_eq!(ack.deltas[0].entries.len(), 1);
    deliver(&mut nodes[1], id(1), &ack, START);
    assert_eq!(nodes[1].peer(id(1), START).unwrap().node_state.unwrap().expiry_votes, votes(7));
}

#[test]
fn a_retention_floor_is_published_with_a_delay_but_the_existence_of_hints_is_published_immediately() {
    let mut nodes = nodes(1);
    let version = |gossip: &Gossip| gossip.members.own().entries.version();
    let old_version = version(&nodes[0]);
    nodes[0].set_node_state(at(1_000), NodeState { retention_floor: Some(Hlc(5)), ..node_state(1) });
    assert_eq!(version(&nodes[0]), old_version);
    nodes[0].set_node_state(
        at(2_000),
        NodeState { retention_floor: Some(Hlc(6)), oldest_hint_at: Some(UnixMillis(9)), ..node_state(1) },
    );
    assert_eq!(version(&nodes[0]), old_version + 1);
    let published = |gossip: &Gossip| gossip.peer(id(1), START).unwrap().node_state.unwrap();
    assert_eq!(
        (published(&nodes[0]).retention_floor, published(&nodes[0]).oldest_hint_at),
        (None, Some(UnixMillis(9)))
    );
    nodes[0].set_node_state(
        at(3_000),
        NodeState { retention_floor: Some(Hlc(7)), oldest_hint_at: Some(UnixMillis(11)), ..node_state(1) },
    );
    assert_eq!(version(&nodes[0]), old_version + 1);
    tick(&mut nodes, 0, at(LAZY_PUBLISH_INTERVALS * 1_000));
    assert_eq!(version(&nodes[0]), old_version + 2);
    assert_eq!(
        (published(&nodes[0]).retention_floor, published(&nodes[0]).oldest_hint_at),
        (Some(Hlc(7)), Some(UnixMillis(11)))
    );
}

#[test]
fn a_silent_peer_is_marked_down_and_its_next_heartbeat_marks_it_up() {
    let mut nodes = nodes(2);
    send_heartbeats(&mut nodes, 1, 0, 0, 120_000);
    let down_effects = tick_in_isolation(&mut nodes[0], 121_000, 160_000);
    let [(ms, GossipEffect::Down { peer, cause: DownCause::Silence { phi } })] = down_effects[..] else {
        panic!("{down_effects:?}")
    };
    // The mean gap between heartbeats is one second, so phi reaches 8 after 18.4 seconds of silence.
    assert_eq!((peer, ms), (id(2), 139_000));
    assert!(phi > 8.0 && phi < 8.6, "{phi}");
    assert_eq!(liveness(&nodes[0], 2), Liveness::Down);
    nodes[1].tick(at(160_000), &mut Vec::new());
    let (_, node_1_effects) = exchange(&mut nodes, 1, 0, at(160_000));
    assert_eq!(node_1_effects, [GossipEffect::Up { peer: id(2) }]);
    // The outage is not included in the mean gap, so the next silence is detected just as quickly.
    let down_effects = tick_in_isolation(&mut nodes[0], 161_000, 200_000);
    assert!(matches!(down_effects[..], [(179_000, GossipEffect::Down { .. })]), "{down_effects:?}");
}

#[test]
fn a_relayed_heartbeat_of_a_dead_node_does_not_mark_it_up() {
    let mut nodes = nodes(3);
    send_heartbeats(&mut nodes, 2, 1, 0, 20_000);
    // Node 3 is now dead. Node 2 keeps relaying its last heartbeat to node 1.
    for ms in (21_000..60_000).step_by(1_000) {
        let (_, node_1_effects) = exchange(&mut nodes, 1, 0, at(ms));
        assert!(!node_1_effects.contains(&GossipEffect::Up { peer: id(3) }));
        tick_in_isolation(&mut nodes[0], ms, ms);
        tick_in_isolation(&mut nodes[1], ms, ms);
    }
    assert_eq!(liveness(&nodes[0], 3), Liveness::Unknown);
}

#[test]
fn a_second_relayed_heartbeat_marks_a_node_up() {
    let mut nodes = nodes(3);
    send_heartbeats(&mut nodes, 2, 1, 0, 5_000);
    exchange(&mut nodes, 1, 0, at(5_000));
    assert_eq!(liveness(&nodes[0], 3), Liveness::Unknown);
    send_heartbeats(&mut nodes, 2, 1, 6_000, 6_000);
    let (_, node_1_effects) = exchange(&mut nodes, 1, 0, at(6_000));
    assert_eq!(node_1_effects, [GossipEffect::Up { peer: id(3) }]);
}

#[test]
fn two_relayed_heartbeats_separated_by_a_long_silence_do_not_mark_a_node_up() {
    let mut nodes = nodes(3);
    send_heartbeats(&mut nodes, 2, 1, 0, 5_000);
    exchange(&mut nodes, 1, 0, at(5_000));
    tick_in_isolation(&mut nodes[0], 6_000, 120_000);
    send_heartbeats(&mut nodes, 2, 1, 120_000, 120_000);
    exchange(&mut nodes, 1, 0, at(120_000));
    assert_eq!(liveness(&nodes[0], 3), Liveness::Unknown);
}

#[test]
fn direct_contact_resets_phi_but_does_not_mark_a_peer_up() {
    let mut nodes = nodes(2);
    nodes[0].record_contact(id(2), START);
    assert_eq!(liveness(&nodes[0], 2), Liveness::Unknown);
    send_heartbeats(&mut nodes, 1, 0, 0, 120_000);
    nodes[0].record_contact(id(2), at(130_000));
    let down_effects = tick_in_isolation(&mut nodes[0], 121_000, 160_000);
    assert!(matches!(down_effects[..], [(149_000, GossipEffect::Down { .. })]), "{down_effects:?}");
    nodes[0].record_contact(id(2), at(161_000));
    assert_eq!(liveness(&nodes[0], 2), Liveness::Down);
}

#[test]
fn a_pause_of_the_local_process_does_not_count_as_silence_of_a_peer() {
    let mut nodes = nodes(2);
    send_heartbeats(&mut nodes, 1, 0, 0, 120_000);
    assert_eq!(tick_in_isolation(&mut nodes[0], 180_000, 198_000), []);
    let down_effects = tick_in_isolation(&mut nodes[0], 199_000, 220_000);
    assert!(
        matches!(down_effects[..], [(199_000, GossipEffect::Down { .. })]),
        "silence is measured from the end of the pause: {down_effects:?}"
    );
}

#[test]
fn a_pause_of_the_local_process_suspends_failure_detection_even_at_a_low_phi_threshold() {
    let mut nodes = nodes(2);
    nodes[0].set_settings(GossipSettings { phi_threshold: 0.5, ..GossipSettings::default() });
    send_heartbeats(&mut nodes, 1, 0, 0, 20_000);
    let down_effects = tick_in_isolation(&mut nodes[0], 80_000, 90_000);
    assert!(matches!(down_effects[..], [(85_000, GossipEffect::Down { .. })]), "{down_effects:?}");
}

#[test]
fn a_pause_of_the_local_process_is_detected_even_if_a_message_arrives_before_the_next_tick() {
    let mut nodes = nodes(2);
    send_heartbeats(&mut nodes, 1, 0, 0, 120_000);
    nodes[1].tick(at(180_000), &mut Vec::new());
    exchange(&mut nodes, 1, 0, at(180_000));
    // The one-minute pause is not recorded as a gap between node 2's heartbeats.
    let down_effects = tick_in_isolation(&mut nodes[0], 180_000, 220_000);
    assert!(matches!(down_effects[..], [(199_000, GossipEffect::Down { .. })]), "{down_effects:?}");
}

#[test]
fn a_higher_incarnation_replaces_all_earlier_state() {
    let mut nodes = nodes(3);
    send_heartbeats(&mut nodes, 1, 0, 0, 10_000);
    let old_digest = nodes[1].members.own().digest();
    let topology = topology(1..=3);
    nodes[1] = node(2, 2, &topology, at(11_000));
    exchange(&mut nodes, 1, 0, at(11_000));
    let view = nodes[0].peer(id(2), at(11_000)).unwrap();
    assert_eq!(view.heartbeat, Heartbeat { incarnation: 2, counter: 0 });
    assert_eq!(view.version, nodes[1].members.own().entries.version());
    assert!(view.node_state.is_some());
    // Relayed state of the old incarnation is ignored.
    let delta = Delta { id: id(2), incarnation: 1, after_version: 0, entries: [].into() };
    let message = GossipMessage {
        step: GossipStep::Syn,
        topology_fingerprint: nodes[0].topology_fingerprint,
        digests: vec![old_digest],
        deltas: vec![delta],
    };
    deliver(&mut nodes[0], id(3), &message, at(12_000));
    assert_eq!(nodes[0].peer(id(2), at(11_000)), Some(view));
}

#[test]
fn a_delta_that_would_leave_a_version_gap_is_ignored() {
    let mut nodes = nodes(2);
    exchange(&mut nodes, 0, 1, START);
    let known_version = nodes[0].peer(id(2), START).unwrap().version;
    // An entry of kind 13 is the flag `is_incomplete`.
    let entry = |version| GossipEntry { kind: 13, version, value: [1].into() };
    let message = |after_version: u64| GossipMessage {
        step: GossipStep::Ack2,
        topology_fingerprint: nodes[0].topology_fingerprint,
        digests: Vec::new(),
        deltas: vec![Delta {
            id: id(2),
            incarnation: 1,
            after_version,
            entries: [entry(known_version + 9)].into(),
        }],
    };
    let (with_gap, without_gap) = (message(known_version + 1), message(known_version));
    deliver(&mut nodes[0], id(2), &with_gap, START);
    assert_eq!(nodes[0].peer(id(2), START).unwrap().version, known_version);
    deliver(&mut nodes[0], id(2), &without_gap, START);
    assert!(nodes[0].peer(id(2), START).unwrap().node_state.unwrap().is_incomplete);
}

#[test]
fn a_node_that_announces_its_shutdown_is_considered_down_until_it_restarts() {
    let mut nodes = nodes(2);
    exchange(&mut nodes, 1, 0, START);
    nodes[1].set_node_state(START, NodeState { is_stopping: true, ..node_state(2) });
    let (_, node_1_effects) = exchange(&mut nodes, 1, 0, START);
    assert_eq!(node_1_effects, [GossipEffect::Down { peer: id(2), cause: DownCause::Stopping }]);
    assert_eq!(send_heartbeats(&mut nodes, 1, 0, 1_000, 10_000), [], "heartbeats do not mark node 2 up");
    nodes[1] = node(2, 2, &topology(1..=2), at(11_000));
    let (_, node_1_effects) = exchange(&mut nodes, 1, 0, at(11_000));
    assert_eq!(node_1_effects, [GossipEffect::Up { peer: id(2) }]);
}

#[test]
fn an_announcement_is_sent_without_waiting_for_the_next_gossip_round() {
    for (node_state, cause) in [
        (NodeState { is_stopping: true, ..node_state(2) }, DownCause::Stopping),
        (NodeState { store_health: StoreHealth::Failed, ..node_state(2) }, DownCause::StoreFailed),
    ] {
        let mut nodes = nodes(3);
        for from in 0..3 {
            for to in (0..3).filter(|&to| to != from) {
                exchange(&mut nodes, from, to, START);
            }
        }
        let mut announcements = Vec::new();
        nodes[1].announce(START, node_state, &mut announcements);
        assert_eq!(announcements.len(), 2);
        for effect in announcements {
            let GossipEffect::Send { to, message } = effect else { panic!("{effect:?}") };
            let index = usize::try_from(to.0).unwrap() - 1;
            let (response, effects) = deliver(&mut nodes[index], id(2), &message, START);
            assert_eq!(response, None);
            assert_eq!(effects, [GossipEffect::Down { peer: id(2), cause }]);
        }
    }
}

#[test]
fn a_node_with_a_full_disk_stays_up_and_is_reported_as_full() {
    let mut nodes = nodes(2);
    exchange(&mut nodes, 1, 0, START);
    for (store_health, has_free_space) in [(StoreHealth::Full, false), (StoreHealth::Healthy, true)] {
        nodes[1].set_node_state(START, NodeState { store_health, ..node_state(2) });
        let (_, node_1_effects) = exchange(&mut nodes, 1, 0, START);
        assert_eq!(node_1_effects, [GossipEffect::DiskSpaceChanged { peer: id(2), has_free_space }]);
        assert_eq!(liveness(&nodes[0], 2), Liveness::Up);
        assert_eq!(exchange(&mut nodes, 1, 0, START).1, [], "the change is reported only once");
    }
}

#[test]
fn the_topology_is_sent_to_peers_whose_topology_differs_and_is_not_newer() {
    let ids = 1..=6u64;
    let mut nodes = nodes(6);
    let mut newer_topology = topology(ids);
    newer_topology.plan.epoch += 1;
    nodes[0].set_topology(START, &newer_topology);
    // Node 1 sends its topology to peers that have an older one, whichever side starts the exchange.
    let (node_1_effects, peer_effects) = exchange(&mut nodes, 0, 1, START);
    assert!(node_1_effects.contains(&GossipEffect::SendTopology { to: id(2) }));
    assert!(!peer_effects.iter().any(|effect| matches!(effect, GossipEffect::SendTopology { .. })));
    // In each gossip round, the topology is sent to at most three peers, and at most once to each.
    for peer in 1..6 {
        exchange(&mut nodes, peer, 0, START);
        exchange(&mut nodes, peer, 0, START);
    }
    assert_eq!(nodes[0].topology_recipients, [id(2), id(3), id(4)]);
    tick(&mut nodes, 0, START);
    let (_, node_1_effects) = exchange(&mut nodes, 5, 0, START);
    assert_eq!(node_1_effects, [GossipEffect::SendTopology { to: id(6) }]);
    nodes[5].set_topology(START, &newer_topology);
    tick(&mut nodes, 0, at(1_000));
    let (peer_effects, node_1_effects) = exchange(&mut nodes, 5, 0, at(1_000));
    assert_eq!((node_1_effects, peer_effects), (vec![], vec![]));
    assert_eq!(
        nodes[0].peer(id(6), START).unwrap().node_state.unwrap().topology_fingerprint,
        TopologyFingerprint { epoch: 2, digest: newer_topology.digest() }
    );
}

#[test]
fn nodes_with_different_topologies_of_the_same_epoch_send_them_to_each_other() {
    let mut nodes = nodes(2);
    let mut other_topology = topology(1..=2);
    other_topology.raise_flush_version(0, gyre_storage::Version { hlc: gyre_storage::Hlc(1), node: 1 });
    nodes[1].set_topology(START, &other_topology);
    let (node_1_effects, peer_effects) = exchange(&mut nodes, 0, 1, START);
    assert!(node_1_effects.contains(&GossipEffect::SendTopology { to: id(2) }));
    assert!(peer_effects.contains(&GossipEffect::SendTopology { to: id(1) }));
}

#[test]
fn peers_ignore_a_nodes_gossip_until_its_incarnation_exceeds_that_of_a_duplicate_process() {
    let topology = topology(1..=2);
    let mut nodes = vec![node(1, 1, &topology, START), node(2, 1, &topology, START)];
    // A duplicate of node 1, a process with the same ID and a higher incarnation, contacts node 2 first.
    let mut duplicate_and_node_2 = vec![node(1, 5, &topology, START), nodes[1].clone()];
    exchange(&mut duplicate_and_node_2, 0, 1, START);
    nodes[1] = duplicate_and_node_2.remove(1);
    let known_incarnation = |nodes: &[Gossip]| nodes[1].peer(id(1), START).unwrap().heartbeat.incarnation;
    exchange(&mut nodes, 0, 1, START);
    assert_eq!(known_incarnation(&nodes), 5, "node 2 still has the duplicate's higher incarnation");
    nodes[0].set_incarnation(7);
    nodes[0].set_incarnation(2);
    tick(&mut nodes, 0, at(1_000));
    exchange(&mut nodes, 0, 1, START);
    assert_eq!(known_incarnation(&nodes), 7);
    assert!(nodes[1].peer(id(1), START).unwrap().node_state.is_some(), "node 1's state has arrived too");
}

#[test]
fn non_members_are_ignored_and_departed_members_are_dropped() {
    let mut nodes = nodes(3);
    nodes[0].set_topology(START, &topology([1, 3]));
    exchange(&mut nodes, 1, 0, START);
    assert_eq!(liveness(&nodes[0], 2), Liveness::Unknown);
    assert_eq!(nodes[0].peer(id(2), START), None);
    assert_eq!(nodes[0].peers(START).map(|view| view.id).collect::<Vec<_>>(), [id(3)]);
    let mut after_departure = topology(1..=3);
    after_departure.plan.layout.owners.remove(&id(1));
    assert!(after_departure.set_directive(
        id(1),
        gyre_storage::Version::ZERO,
        Directive::Leave { is_dead: false }
    ));
    assert_eq!(liveness(&nodes[1], 1), Liveness::Up);
    nodes[1].set_topology(START, &after_departure);
    assert_eq!(nodes[1].peer(id(1), START), None);
    nodes[0].set_topology(START, &topology([3]));
    assert!(nodes[0].peer(id(1), START).is_some(), "a node stays in its own member list");
}

#[test]
fn a_round_contacts_three_live_peers_and_sometimes_a_down_peer() {
    let mut nodes = nodes(12);
    for peer in 1..9 {
        send_heartbeats(&mut nodes, peer, 0, 0, 0);
    }
    let (mut live_contacts, mut down_contacts, mut rounds) = (0, 0, 0);
    for ms in (1_000..=2_000_000).step_by(1_000) {
        (1..9).for_each(|peer| nodes[0].record_contact(id(peer + 1), at(ms)));
        let (messages, other_effects) = tick(&mut nodes, 0, at(ms));
        assert_eq!(other_effects, []);
        let to: std::collections::BTreeSet<NodeId> = messages.iter().map(|(to, _)| *to).collect();
        assert_eq!(to.len(), messages.len(), "no peer is contacted twice");
        live_contacts += to.iter().filter(|to| to.0 <= 9).count();
        down_contacts += to.iter().filter(|to| to.0 > 9).count();
        rounds += 1;
    }
    assert_eq!(live_contacts, 3 * rounds);
    // With three peers down and eight up, a round contacts a down peer with a probability of 3 / (8 + 1).
    assert!((600..740).contains(&down_contacts), "down peers were contacted {down_contacts} times");
}

#[test]
fn a_round_contacts_three_down_peers_if_no_peer_is_up() {
    let mut nodes = nodes(12);
    assert_eq!(tick(&mut nodes, 0, START).0.len(), 3);
}

#[test]
fn seeds_are_contacted_even_if_they_are_not_in_the_topology() {
    let mut nodes = nodes(8);
    nodes[0].set_seeds([id(1), id(99)]);
    let seed_contacts = (0..1_000u64)
        .map(|round| tick(&mut nodes, 0, at(round * 1_000)).0)
        .filter(|messages| messages.iter().any(|(to, _)| *to == id(99)));
    // With one seed and seven peers, a round contacts the seed with a probability of 1 / 7.
    let seed_contacts = seed_contacts.count();
    assert!((100..190).contains(&seed_contacts), "{seed_contacts}");
}

#[test]
fn early_ticks_do_not_start_extra_rounds() {
    let mut nodes = nodes(4);
    let rounds = (0..100u64).filter(|tenth| !tick(&mut nodes, 0, at(tenth * 100)).0.is_empty()).count();
    assert_eq!(rounds, 10);
    assert_eq!(nodes[0].next_round_at(), at(10_000));
    tick(&mut nodes, 0, at(13_500));
    assert_eq!(nodes[0].next_round_at(), at(14_500), "missed rounds are skipped");
}

#[test]
fn a_message_from_the_node_itself_is_ignored() {
    let mut nodes = nodes(2);
    let syn = nodes[0].build_syn();
    assert_eq!(deliver(&mut nodes[0], id(1), &syn, START), (None, vec![]));
}
