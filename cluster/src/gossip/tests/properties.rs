//! Property tests of gossip: messages round-trip, and malformed messages are rejected. Merging a node's
//! *entries* (the versioned items of its state) gives the same result in any order. All nodes converge on the
//! same state even if messages are lost, duplicated or reordered.

use proptest::prelude::*;

use super::*;

fn entry() -> impl Strategy<Value = GossipEntry> {
    let value = prop::collection::vec(any::<u8>(), 0..40);
    (32u8..64, 1u64..20, value).prop_map(|(kind, version, value)| GossipEntry {
        kind,
        version,
        value: value.into(),
    })
}

/// Generates entries of kinds that Gyre does not define. Their values are not validated, so any bytes will
/// do.
fn entries() -> impl Strategy<Value = Vec<GossipEntry>> {
    prop::collection::vec(entry(), 0..8).prop_map(|mut entries| {
        entries.sort_by_key(|entry| entry.kind);
        entries.dedup_by_key(|entry| entry.kind);
        entries
    })
}

/// Generates numbers of all magnitudes, so that varints of every length occur.
fn number() -> impl Strategy<Value = u64> {
    (any::<u64>(), 0u32..64).prop_map(|(bits, shift)| bits >> shift)
}

fn message() -> impl Strategy<Value = GossipMessage> {
    let digest =
        (1u64.., number(), number(), number()).prop_map(|(raw_id, incarnation, counter, version)| Digest {
            id: id(raw_id),
            heartbeat: Heartbeat { incarnation, counter },
            version,
        });
    let delta = (1u64.., number(), entries()).prop_map(|(raw_id, incarnation, entries)| Delta {
        id: id(raw_id),
        incarnation,
        after_version: 0,
        entries: entries.into(),
    });
    let step = prop_oneof![Just(GossipStep::Syn), Just(GossipStep::Ack), Just(GossipStep::Ack2)];
    let lists = (prop::collection::vec(digest, 0..20), prop::collection::vec(delta, 0..6));
    (step, number(), any::<u64>(), lists).prop_map(|(step, epoch, digest, (digests, deltas))| GossipMessage {
        step,
        topology_fingerprint: TopologyFingerprint { epoch, digest },
        digests,
        deltas,
    })
}

fn encoded(message: &GossipMessage) -> Vec<u8> {
    let mut bytes = Vec::new();
    message.encode(&mut bytes);
    bytes
}

fn merged(lists: &[&Vec<GossipEntry>]) -> GossipEntries {
    let mut merged_entries = GossipEntries::default();
    lists.iter().for_each(|list| {
        merged_entries.merge(&list.as_slice().into());
    });
    merged_entries
}

proptest! {
    #[test]
    fn every_message_round_trips(message in message()) {
        let bytes = encoded(&message);
        prop_assert_eq!(bytes.len(), message.encoded_bytes());
        prop_assert_eq!(GossipMessage::decode(&bytes), Ok(message));
    }

    #[test]
    fn truncated_messages_are_rejected_and_corrupt_ones_never_cause_a_panic(
        message in message(),
        truncate_at in any::<prop::sample::Index>(),
        corruption in any::<(prop::sample::Index, u8)>(),
    ) {
        let mut bytes = encoded(&message);
        let truncate_at = truncate_at.index(bytes.len());
        prop_assert!(GossipMessage::decode(&bytes[..truncate_at]).is_err());
        let index = corruption.0.index(bytes.len());
        bytes[index] ^= corruption.1;
        if let Ok(message) = GossipMessage::decode(&bytes) {
            let mut nodes = nodes(3);
            nodes[0].receive(START, id(2), &message, &mut Vec::new());
        }
    }

    #[test]
    fn decoding_arbitrary_bytes_never_panics(
        bytes in prop::collection::vec(any::<u8>(), 0..300),
        step in 1u8..=3,
    ) {
        let _ = GossipMessage::decode(&bytes);
        let mut bytes = bytes;
        bytes.insert(0, step);
        let _ = GossipMessage::decode(&bytes);
    }

    #[test]
    fn merging_entries_is_commutative_associative_and_idempotent(
        a in entries(), b in entries(), c in entries(),
    ) {
        let left = merged(&[&a, &b, &c]);
        prop_assert_eq!(&left, &merged(&[&c, &b, &a]), "merging is commutative");
        let mut right = GossipEntries::default();
        right.merge(&merged(&[&b, &c]).newer_than(0));
        right.merge(&a.as_slice().into());
        prop_assert_eq!(&left, &right, "merging is associative");
        prop_assert_eq!(&left, &merged(&[&a, &b, &c, &a, &b, &c]), "merging is idempotent");
    }

    #[test]
    fn node_state_round_trips_through_entries(
        numbers in any::<(u32, u64, u64)>(), oldest_hint in any::<Option<u64>>(),
    ) {
        let node_state = NodeState { shipping: crate::shipping::ShippingState::default(),
            is_stopping: numbers.2 % 7 == 1,
            topology_fingerprint: TopologyFingerprint { epoch: numbers.1, digest: numbers.2 },
            oldest_hint_at: oldest_hint.map(UnixMillis),
            // The remaining fields reuse the generated numbers as arbitrary values.
            hint_targets: HintTargetSet::new(oldest_hint.map(NodeId::from_random).into_iter()),
            retention_floor: oldest_hint.map(gyre_storage::Hlc),
            expiry_votes: oldest_hint.map(|at| ExpiryVote { member: NodeId(at | 1), incarnation: 3 }).into_iter().collect(),
            store_health: [StoreHealth::Healthy, StoreHealth::Full, StoreHealth::Failed][(numbers.2 % 3) as usize],
            is_incomplete: numbers.2 % 5 == 1,
            progress: TransitionProgress { epoch: numbers.1, fenced_at: oldest_hint.map(|at| gyre_storage::Hlc(at | 1)), units_done: 1, units_total: numbers.0, elapsed_seconds: 7, bytes_received: numbers.2 },
        };
        let mut entries = GossipEntries::default();
        entries.publish(node_state.encode_values().to_vec());
        prop_assert_eq!(NodeState::from_entries(&entries), Some(node_state));
        prop_assert!(entries.list().iter().all(|entry| node_state::validate(entry).is_ok()));
        prop_assert_eq!(NodeState::from_entries(&GossipEntries::default()), None);
    }

    #[test]
    fn exchanges_converge_despite_loss_duplication_and_reordering(
        history in prop::collection::vec((0usize..5, 0usize..5, any::<(bool, bool, u8)>()), 0..120),
    ) {
        let mut nodes = nodes(5);
        let shared_topology = topology(1..=5);
        let mut incarnations = [1u64; 5];
        let mut in_flight: Vec<(NodeId, usize, GossipMessage)> = Vec::new();
        for (a, b, (is_lost, is_late, action)) in history {
            nodes[a].tick(START, &mut Vec::new());
            nodes[a].members.own_mut().heartbeat.counter += 1;
            // Sometimes restart the node, or change its expiry votes or its hint targets.
            match action % 8 {
                0 => {
                    incarnations[a] += 1;
                    nodes[a] = node(a as u64 + 1, incarnations[a], &shared_topology, START);
                }
                1 => nodes[a].set_node_state(START, NodeState { expiry_votes: votes(action.into()), ..node_state(a as u64 + 1) }),
                2 => nodes[a].set_node_state(START, NodeState { hint_targets: HintTargetSet::new([id(action.into())].into_iter()), ..node_state(a as u64 + 1) }),
                _ => {}
            }
            if a == b || is_lost {
                continue;
            }
            let from = id_of(&nodes[a]);
            in_flight.push((from, b, nodes[a].build_syn()));
            if is_late {
                continue;
            }
            // Deliver all in-flight messages in reverse order, some of them twice.
            while let Some((from, to, message)) = in_flight.pop() {
                for _ in 0..=(action % 2) {
                    let (response, _) = deliver(&mut nodes[to], from, &message, START);
                    if let Some(response) = response {
                        in_flight.push((id_of(&nodes[to]), usize::try_from(from.0 - 1).unwrap(), response));
                    }
                }
            }
        }
        // Each node gossips with the next one, and the last with the first. Two such passes propagate all
        // state to all nodes.
        for _ in 0..2 {
            (0..5).for_each(|a| { exchange(&mut nodes, a, (a + 1) % 5, START); });
        }
        for (index, incarnation) in incarnations.into_iter().enumerate() {
            let own_view = nodes[index].peer(id(index as u64 + 1), START).unwrap();
            prop_assert_eq!(own_view.heartbeat.incarnation, incarnation);
            for observer in &nodes {
                let observed_view = observer.peer(own_view.id, START).unwrap();
                prop_assert_eq!(&observed_view.node_state, &own_view.node_state);
                prop_assert_eq!((observed_view.heartbeat, observed_view.version), (own_view.heartbeat, own_view.version));
            }
        }
    }
}

#[test]
fn an_entry_of_a_known_kind_is_rejected_if_its_value_is_malformed() {
    // Each pair is a kind and a value. The kinds are the shutdown flag (1), the store health (11), the
    // retention floor (10), the topology fingerprint (6) and the time of the oldest hint (9).
    let malformed_values: [(u8, &[u8]); 6] =
        [(1, &[9]), (1, &[1, 1]), (11, &[3]), (10, &[2]), (6, &[1, 2, 3]), (9, &[1, 0x82])];
    for (kind, value) in malformed_values {
        let entry = GossipEntry { kind, version: 1, value: value.into() };
        assert!(node_state::validate(&entry).is_err(), "{entry:?}");
        let deltas = vec![Delta { id: id(1), incarnation: 1, after_version: 0, entries: [entry].into() }];
        let message = GossipMessage {
            step: GossipStep::Ack,
            topology_fingerprint: TopologyFingerprint::default(),
            digests: vec![],
            deltas,
        };
        assert!(GossipMessage::decode(&encoded(&message)).is_err());
    }
}

#[test]
fn messages_that_exceed_a_limit_are_rejected() {
    let message = |entries: Vec<GossipEntry>, after_version| GossipMessage {
        step: GossipStep::Ack,
        topology_fingerprint: TopologyFingerprint::default(),
        digests: vec![],
        deltas: vec![Delta { id: id(1), incarnation: 1, after_version, entries: entries.into() }],
    };
    let entry = |kind, version, bytes| GossipEntry { kind, version, value: vec![0; bytes].into() };
    let decodes = |message: &GossipMessage| GossipMessage::decode(&encoded(message)).is_ok();
    assert!(decodes(&message(vec![entry(100, 1, ENTRY_BYTES_MAX)], 0)));
    assert!(!decodes(&message(vec![entry(100, 1, ENTRY_BYTES_MAX + 1)], 0)), "the value is too long");
    assert!(!decodes(&message(vec![entry(100, 0, 1)], 0)), "version 0 is invalid");
    assert!(
        !decodes(&message(vec![entry(100, 5, 1)], 5)),
        "the entry is not newer than the delta's `after_version`"
    );
    assert!(!decodes(&message(vec![entry(101, 1, 1), entry(100, 1, 1)], 0)), "the kinds are out of order");
    assert!(!decodes(&message(vec![entry(100, 1, 1), entry(100, 2, 1)], 0)), "a kind occurs twice");
    let small_entries = |count: u8| (100..100 + count).map(|kind| entry(kind, 1, 1)).collect::<Vec<_>>();
    assert!(decodes(&message(small_entries(32), 0)));
    assert!(!decodes(&message(small_entries(33), 0)), "too many entries");
    let oversized_entries = (100..105).map(|kind| entry(kind, 1, 500)).collect();
    assert!(!decodes(&message(oversized_entries, 0)), "the entries exceed the per-node size limit");
    let mut bytes = encoded(&message(small_entries(1), 0));
    bytes.push(0);
    assert!(GossipMessage::decode(&bytes).is_err(), "an extra byte follows the message");
    let mut oversized_message = vec![2u8; MESSAGE_BYTES_MAX + 1];
    oversized_message[0] = 1;
    assert!(GossipMessage::decode(&oversized_message).is_err());
}

#[test]
fn entries_beyond_the_per_node_limit_are_not_stored() {
    let mut entries = GossipEntries::default();
    let entry = |kind| GossipEntry { kind, version: 1, value: vec![0; ENTRY_BYTES_MAX].into() };
    assert!(entries.merge(&(100..104).map(entry).collect()));
    let before = entries.clone();
    assert!(!entries.merge(&[entry(104)].into()));
    assert_eq!(entries, before);
}

#[test]
fn unknown_entry_kinds_are_relayed() {
    let mut nodes = nodes(3);
    nodes[0].members.own_mut().entries.publish(vec![(200, b"a future entry".to_vec())]);
    exchange(&mut nodes, 0, 1, START);
    exchange(&mut nodes, 1, 2, START);
    let index = nodes[2].members.find(0, id(1)).unwrap();
    assert_eq!(nodes[2].members.get(index).unwrap().entries.value(200), Some(&b"a future entry"[..]));
}

#[test]
fn a_message_is_encoded_as_the_expected_bytes() {
    let message = GossipMessage {
        step: GossipStep::Ack,
        topology_fingerprint: TopologyFingerprint { epoch: 300, digest: 0x0102 },
        digests: vec![
            Digest { id: id(0x1000), heartbeat: Heartbeat { incarnation: 3, counter: 130 }, version: 7 },
            Digest { id: id(0x1001), heartbeat: Heartbeat::default(), version: 0 },
        ],
        deltas: vec![Delta {
            id: id(0x1003),
            incarnation: 2,
            after_version: 4,
            entries: [GossipEntry { kind: 1, version: 5, value: [1].into() }].into(),
        }],
    };
    let expected = [
        2, 0xac, 2, 2, 1, 0, 0, 0, 0, 0, 0, // step, topology
        2, 0, 0x80, 0x20, 3, 0x82, 1, 7, 1, 0, 0, 0, // digests
        1, 0, 2, 2, 4, 1, 1, 5, 1, 1, // deltas
    ];
    assert_eq!(encoded(&message), expected);
}

#[test]
fn only_the_counters_of_a_transition_are_published_lazily() {
    let old = TransitionProgress { units_total: 1_000, ..TransitionProgress::default() };
    // An entry of kind 15 is the progress.
    let is_lazy = |new| node_state::is_lazy(15, &crate::codec::encode(&old), &crate::codec::encode(&new));
    assert!(is_lazy(TransitionProgress { units_done: 9, elapsed_seconds: 500, bytes_received: 500, ..old }));
    assert!(!is_lazy(TransitionProgress { units_done: 10, ..old }));
    assert!(!is_lazy(TransitionProgress { epoch: 1, ..old }));
    assert!(!is_lazy(TransitionProgress { fenced_at: Some(Hlc(1)), ..old }));
}
