//! Topology tests: merging is commutative, associative and idempotent, the encoding round-trips, and the
//! rules for admitting, restarting, expiring and removing members hold.
//!
//! A *layout* lists the owners, their shares and the replication factor. The *plan* is the current layout and
//! any transition in progress, as decided by Paxos. A *directive* is a requested change, such as removing a
//! member. The *desired layout* includes all requested changes.

use std::collections::BTreeSet;

use gyre_storage::Hlc;
use proptest::collection::{btree_map, vec};
use proptest::prelude::*;

use super::*;
use crate::ring::VNODES_MAX;

fn member(id: u64) -> Member {
    Member {
        id: NodeId(id),
        incarnation: 1,
        revision: 0,
        disk_id: 1,
        client_addr: Endpoint::new("127.0.0.1", 6379),
        tls_port: 0,
        peer_addr: Endpoint::new("::1", 16379),
        rack: None,
        vnodes: 150,
        datacenter: String::new(),
        build: "0.1.0".into(),
    }
}

/// The initial topology of a cluster whose owners have the node IDs `ids`.
fn topology_of(ids: &[u64]) -> Topology {
    Topology::bootstrap(77, "test", 3, ids.iter().map(|&id| member(id)))
}

fn any_member(id: u64) -> impl Strategy<Value = Member> {
    let rack = proptest::option::of("[a-c]");
    (0u64..3, 0u64..3, 0u64..3, rack, 0u32..3, 1u16..3).prop_map(
        move |(incarnation, revision, disk_id, rack, vnodes, port)| Member {
            incarnation,
            revision,
            disk_id,
            rack,
            vnodes,
            client_addr: Endpoint::new("host", port),
            tls_port: 0,
            ..member(id)
        },
    )
}

fn any_topology() -> impl Strategy<Value = Topology> {
    let members = vec(1u64..6, 0..6).prop_flat_map(|ids| ids.into_iter().map(any_member).collect::<Vec<_>>());
    let flush_version = (1u64..4, 0u64..4).prop_map(|(hlc, node)| Version { hlc: Hlc(hlc), node });
    let expiry = (1u64..4, 0u64..3).prop_map(|(incarnation, restarts)| MemberExpiry {
        incarnation,
        rejoin_incarnation: if restarts == 0 { 0 } else { incarnation + restarts },
    });
    let expiries = btree_map((1u64..6).prop_map(NodeId), expiry, 0..3);
    let directive = prop_oneof![
        (proptest::option::of("[a-c]"), 1u32..3)
            .prop_map(|(rack, vnodes)| Directive::OwnShare { rack, vnodes }),
        any::<bool>().prop_map(|is_dead| Directive::Leave { is_dead }),
    ];
    let directives = vec((1u64..6, 0u64..4, directive), 0..4);
    let settings = vec(("[a-b]", "[x-y]?", 0u64..3), 0..3);
    (members, btree_map(0u8..4, flush_version, 0..4), any_plan(), expiries, directives, settings).prop_map(
        |(members, flush_versions, plan, expiries, directives, settings)| {
            let members = members.into_iter().map(|member| (member.id, member)).collect();
            let mut topology = Topology { members, flush_versions, plan, expiries, ..topology_of(&[]) };
            for (name, value, hlc) in settings {
                topology.settings.set(&name, &value, Hlc(hlc));
            }
            for (id, hlc, directive) in directives {
                // In a real cluster, different directives have different versions. To imitate that, derive
                // the version's node ID from the member and the kind of directive.
                let node = id * 8 + u64::from(matches!(directive, Directive::Leave { .. }));
                topology.set_directive(NodeId(id), Version { hlc: Hlc(hlc), node }, directive);
            }
            // This arbitrary condition gives only some topologies a directive for the replication factor.
            if topology.flush_versions.len() == 2 {
                topology.set_replication_factor(Version { hlc: Hlc(1), node: 1 }, 2);
            }
            topology
        },
    )
}

fn any_plan() -> impl Strategy<Value = Plan> {
    let share = (0u64..3, proptest::option::of("[a-c]"), 1u32..3, 1u64..4).prop_map(
        |(disk_id, rack, vnodes, token_source)| OwnerShare {
            datacenter: String::new(),
            disk_id,
            rack,
            vnodes,
            token_source: NodeId(token_source),
        },
    );
    let layout = (1u8..4, btree_map((1u64..6).prop_map(NodeId), share, 0..4)).prop_map(
        |(replication_factor, owners)| Layout {
            replication_factor,
            datacenter_factors: BTreeMap::new(),
            owners,
        },
    );
    let phase = prop_oneof![Just(TransitionPhase::Streaming), Just(TransitionPhase::Joint)];
    let dead_owners = proptest::collection::btree_set((1u64..6).prop_map(NodeId), 0..2);
    let transition = (phase, layout.clone(), dead_owners)
        .prop_map(|(phase, target_layout, dead_owners)| RingTransition { phase, target_layout, dead_owners });
    (0u64..4, layout, proptest::option::of(transition)).prop_map(|(epoch, layout, transition)| Plan {
        epoch,
        routing_epoch: epoch,
        layout,
        transition,
    })
}

fn merged(left: &Topology, right: &Topology) -> Topology {
    let mut merged = left.clone();
    merged.merge(right).unwrap();
    merged
}

proptest! {
    #[test]
    fn merging_is_commutative_associative_and_idempotent(
        a in any_topology(), b in any_topology(), c in any_topology(),
    ) {
        prop_assert_eq!(merged(&a, &b), merged(&b, &a));
        prop_assert_eq!(merged(&merged(&a, &b), &c), merged(&a, &merged(&b, &c)));
        prop_assert_eq!(merged(&merged(&a, &b), &b), merged(&a, &b));
        prop_assert_eq!(merged(&a, &a), a);
    }

    #[test]
    fn a_merge_reports_what_it_changed(a in any_topology(), b in any_topology()) {
        let mut after = a.clone();
        let changed = after.merge(&b).unwrap();
        prop_assert_eq!(changed.any(), after != a);
        prop_assert_eq!(changed.members, after.members != a.members);
        prop_assert_eq!(changed.plan, after.plan != a.plan);
        prop_assert_eq!(after.digest() == a.digest(), after == a);
        prop_assert!(!after.merge(&b).unwrap().any());
    }

    #[test]
    fn the_encoding_round_trips_and_truncated_input_is_rejected(topology in any_topology()) {
        let bytes = topology.encode();
        prop_assert_eq!(Topology::decode(&bytes), Ok(topology));
        for cut in 0..bytes.len() {
            prop_assert!(Topology::decode(&bytes[..cut]).is_err());
        }
        prop_assert!(Topology::decode(&[&bytes[..], &[0]].concat()).is_err());
    }

    #[test]
    fn a_corrupted_encoding_is_rejected_or_round_trips(topology in any_topology(), index: usize, byte: u8) {
        let mut bytes = topology.encode();
        let index = index % bytes.len();
        bytes[index] = byte;
        if let Ok(decoded) = Topology::decode(&bytes) {
            prop_assert_eq!(decoded.encode(), bytes, "encoding it again must give the same bytes");
        }
    }

    #[test]
    fn decoding_random_bytes_never_panics_and_rejects_short_input(mut bytes in vec(any::<u8>(), 0..200)) {
        bytes.insert(0, FORMAT);
        prop_assert!(Topology::decode(&bytes).is_err() || bytes.len() > 28);
    }
}

#[test]
fn merging_the_topology_of_another_cluster_fails_with_an_error_that_names_both_clusters() {
    let ours = topology_of(&[1]);
    let assert_rejected = |theirs: Topology, expected_texts: [&str; 2]| {
        let mut merged = ours.clone();
        let error = merged.merge(&theirs).unwrap_err().to_string();
        assert!(expected_texts.iter().all(|text| error.contains(text)), "{error}");
        assert_eq!(merged, ours);
    };
    assert_rejected(Topology { cluster_id: 0xabc, ..ours.clone() }, ["00000abc", "0000004d"]);
    assert_rejected(Topology { cluster_name: "prod".into(), ..ours.clone() }, ["prod", "test"]);
}

#[test]
fn an_unknown_format_is_rejected_with_an_error_that_reports_the_format_number() {
    let mut bytes = topology_of(&[1]).encode();
    bytes[0] = 9;
    assert_eq!(Topology::decode(&bytes), Err(TopologyError::UnsupportedFormat { found: 9 }));
}

#[test]
fn an_admitted_node_is_in_the_desired_layout_but_owns_nothing_yet() {
    let mut topology = topology_of(&[1, 2, 3]);
    let changes = topology.admit(&member(4)).unwrap();
    assert_eq!(changes, TopologyChanges { members: true, ..TopologyChanges::default() });
    assert_eq!(topology.plan.rings().routing.members(), [NodeId(1), NodeId(2), NodeId(3)]);
    assert_eq!(topology.member_state(NodeId(4)), Some(MemberState::Joining));
    assert!(topology.desired_layout().owners.contains_key(&NodeId(4)));
    assert!(!topology.admit(&member(4)).unwrap().any(), "admission is idempotent");
}

#[test]
fn directives_change_the_desired_layout_and_can_be_canceled() {
    let version_at = |hlc| Version { hlc: Hlc(hlc), node: 1 };
    let mut topology = topology_of(&[1, 2, 3]);
    topology.admit(&member(4)).unwrap();
    assert!(topology.set_directive(NodeId(1), version_at(1), Directive::Leave { is_dead: false }));
    assert!(topology.set_directive(
        NodeId(2),
        version_at(1),
        Directive::OwnShare { rack: Some("b".into()), vnodes: 7 }
    ));
    assert!(
        !topology.set_directive(NodeId(2), version_at(1), Directive::OwnShare { rack: None, vnodes: 0 }),
        "zero vnodes are rejected"
    );
    assert!(
        !topology.set_directive(NodeId(9), version_at(1), Directive::Leave { is_dead: true }),
        "node 9 is not a member"
    );
    assert!(
        topology.set_replication_factor(version_at(1), 2)
            && !topology.set_replication_factor(version_at(2), 8)
    );
    let desired = topology.desired_layout();
    assert_eq!(desired.owners.keys().map(|id| id.0).collect::<Vec<_>>(), [2, 3, 4]);
    assert_eq!((desired.replication_factor, desired.owners[&NodeId(2)].vnodes), (2, 7));
    assert_eq!(topology.member_state(NodeId(1)), Some(MemberState::Leaving));
    topology.cancel_pending_changes(version_at(3));
    assert_eq!(topology.desired_layout(), topology.plan.layout);
    assert_eq!(topology.member_state(NodeId(4)), Some(MemberState::Left), "the pending join is canceled");
    let transition = RingTransition {
        phase: TransitionPhase::Joint,
        target_layout: desired,
        dead_owners: BTreeSet::new(),
    };
    topology.plan.transition = Some(transition);
    assert_eq!(
        topology.member_state(NodeId(4)),
        Some(MemberState::Leaving),
        "other nodes may already consider node 4 an owner"
    );
}

#[test]
fn a_member_that_lost_its_disk_is_readmitted_only_with_a_higher_incarnation() {
    let mut topology = topology_of(&[1, 2]);
    let existing = topology.members[&NodeId(2)].clone();
    let same_incarnation =
        Member { incarnation: existing.incarnation, client_addr: Endpoint::new("new", 1), ..member(2) };
    assert!(!topology.admit(&same_incarnation).unwrap().any());
    let higher_incarnation = Member { incarnation: 9, vnodes: 7, rack: Some("r".into()), ..same_incarnation };
    let changes = topology.admit(&higher_incarnation).unwrap();
    assert_eq!(
        changes,
        TopologyChanges { members: true, ..TopologyChanges::default() },
        "the plan does not change"
    );
    let entry = &topology.members[&NodeId(2)];
    assert_eq!((entry.disk_id, entry.incarnation, &*entry.client_addr.host), (9, 9, "new"));
    let desired = topology.desired_layout();
    assert!(
        desired.is_same_ring(&topology.plan.layout) && desired != topology.plan.layout,
        "only the disk ID differs"
    );
    topology.plan.layout.owners.remove(&NodeId(2));
    topology.set_directive(NodeId(2), Version::ZERO, Directive::Leave { is_dead: false });
    let after_leaving = Member { incarnation: 10, ..higher_incarnation };
    assert_eq!(topology.admit(&after_leaving), Err(TopologyError::IdAlreadyUsed { id: NodeId(2) }));
}

#[test]
fn a_restarted_member_keeps_its_share_of_the_ring() {
    let mut topology = topology_of(&[1, 2, 3]);
    let restarted = Member { incarnation: 2, vnodes: 7, client_addr: Endpoint::new("new", 1), ..member(2) };
    let changes = topology.update_member(&restarted).unwrap();
    assert!(changes.members && !changes.plan);
    let entry = &topology.members[&NodeId(2)];
    assert_eq!((entry.disk_id, entry.incarnation), (1, 2));
    assert!(
        topology.desired_layout().is_same_ring(&topology.plan.layout),
        "restarting with different `vnodes` does not change the ring"
    );
    assert_eq!(entry.client_addr.host, "new");
    assert!(!topology.update_member(&restarted).unwrap().any());
    let with_new_address = Member { client_addr: Endpoint::new("newer", 1), ..restarted };
    assert!(topology.update_member(&with_new_address).unwrap().members);
    assert_eq!(topology.members[&NodeId(2)].revision, 1);
    assert_eq!(topology.update_member(&member(9)), Err(TopologyError::NotAMember { id: NodeId(9) }));
}

#[test]
fn the_numbers_of_members_and_of_vnodes_are_limited() {
    let mut topology = topology_of(&(1..=MEMBERS_MAX as u64).collect::<Vec<_>>());
    assert_eq!(topology.admit(&member(20_000)), Err(TopologyError::TooManyMembers));
    assert_eq!(topology.merge(&topology_of(&[20_000])), Err(TopologyError::TooManyMembers));
    assert_eq!(Topology::decode(&topology.encode()), Ok(topology));
    let invalid = Member { vnodes: VNODES_MAX + 1, ..member(1) };
    assert_eq!(topology_of(&[]).admit(&invalid), Err(TopologyError::InvalidMember { id: NodeId(1) }));
}

#[test]
fn the_version_recorded_by_flushdb_never_decreases() {
    let version_at = |hlc| Version { hlc: Hlc(hlc), node: 1 };
    let mut topology = topology_of(&[1]);
    assert!(
        topology.raise_flush_version(3, version_at(5)) && !topology.raise_flush_version(3, version_at(4))
    );
    assert_eq!((topology.flush_version(3), topology.flush_version(0)), (version_at(5), Version::ZERO));
}

#[test]
fn endpoints_display_as_host_and_port_with_brackets_for_ipv6() {
    assert_eq!(Endpoint::new("::1", 7).to_string(), "[::1]:7");
    assert_eq!(Endpoint::new("db-1.example", 7).to_string(), "db-1.example:7");
}

#[test]
fn a_member_stays_expired_until_it_rejoins_with_an_empty_store() {
    let id = NodeId(2);
    let mut topology = topology_of(&[1, 2, 3]);
    assert!(!topology.expire_member(id, 5), "the topology records incarnation 1, not 5");
    assert!(!topology.expire_member(NodeId(9), 1), "node 9 is not a member");
    assert!(topology.expire_member(id, 1) && !topology.expire_member(id, 1));
    assert_eq!(topology.expired_members(), BTreeSet::from([id]));
    // The member stays expired, however often it restarts with its old data.
    topology.update_member(&Member { incarnation: 4, ..member(2) }).unwrap();
    assert!(topology.is_expired(id, 4) && topology.is_expired(id, 77) && !topology.is_expired(NodeId(1), 1));
    assert!(
        !topology.record_rejoin_with_empty_store(id, 1),
        "rejoining requires an incarnation above 1, the one that expired"
    );
    assert!(
        topology.record_rejoin_with_empty_store(id, 5) && !topology.record_rejoin_with_empty_store(id, 5)
    );
    assert!(
        topology.is_expired(id, 4) && !topology.is_expired(id, 5) && topology.expired_members().is_empty()
    );
    assert!(!topology.expire_member(id, 4), "an earlier incarnation cannot expire");
    topology.update_member(&Member { incarnation: 6, ..member(2) }).unwrap();
    assert!(topology.expire_member(id, 6) && topology.is_expired(id, 6), "a member can expire again");
}

#[test]
fn an_expired_member_is_no_longer_expired_once_it_is_readmitted_with_an_empty_disk() {
    let mut topology = topology_of(&[1, 2]);
    topology.expire_member(NodeId(2), 1);
    let changes = topology.admit(&Member { incarnation: 2, ..member(2) }).unwrap();
    assert!(changes.expiries && !topology.is_expired(NodeId(2), 2));
}

#[test]
fn a_forced_recovery_creates_a_plan_that_supersedes_all_earlier_plans() {
    let version_at = |millis| Version { hlc: Hlc::from_millis(millis), node: 1 };
    let mut topology = topology_of(&[1, 2, 3]);
    topology.plan.epoch = 900;
    let (mut earlier, mut later) = (topology.clone(), topology.clone());
    assert!(
        !earlier.clone().force_recovery(&BTreeSet::from([1, 2, 3].map(NodeId)), version_at(5)),
        "no owner would remain"
    );
    assert!(earlier.force_recovery(&BTreeSet::from([2, 3].map(NodeId)), version_at(5)));
    assert!(later.force_recovery(&BTreeSet::from([1, 2].map(NodeId)), version_at(6)));
    assert!(earlier.plan > topology.plan && earlier.plan.forced_recovery_count() == 1);
    assert_eq!(earlier.member_state(NodeId(2)), Some(MemberState::Left));
    assert_eq!(merged(&earlier, &later).plan, later.plan, "the later recovery wins");
    topology.admit(&Member { incarnation: 9, ..member(2) }).unwrap();
    assert!(topology.force_recovery(&BTreeSet::from([2, 3].map(NodeId)), version_at(5)));
    assert_eq!(
        topology.member_state(NodeId(2)),
        Some(MemberState::Joining),
        "node 2 returned with an empty disk"
    );
}

#[test]
fn a_topology_with_an_invalid_field_is_rejected() {
    const ID: NodeId = NodeId(1);
    let corruptions: [fn(&mut Topology); 12] = [
        |topology| topology.cluster_id = 0,
        |topology| topology.cluster_name = "x".repeat(CLUSTER_NAME_BYTES_MAX + 1),
        |topology| topology.plan.routing_epoch = 2,
        |topology| topology.plan.layout.replication_factor = 0,
        |topology| topology.plan.layout.owners.get_mut(&ID).unwrap().vnodes = 0,
        |topology| topology.plan.layout.owners.get_mut(&ID).unwrap().rack = Some("x".repeat(65)),
        |topology| topology.members.get_mut(&ID).unwrap().id = NodeId(0),
        |topology| topology.members.get_mut(&ID).unwrap().id = NodeId(2),
        |topology| topology.members.get_mut(&ID).unwrap().peer_addr.host.clear(),
        |topology| topology.members.get_mut(&ID).unwrap().vnodes = VNODES_MAX + 1,
        |topology| topology.flush_versions = [(0, Version::ZERO)].into(),
        |topology| topology.expiries = [(ID, MemberExpiry::default())].into(),
    ];
    for corrupt in corruptions {
        let mut topology = topology_of(&[1, 2]);
        corrupt(&mut topology);
        assert_eq!(Topology::decode(&topology.encode()), Err(TopologyError::Malformed), "{topology:?}");
    }
}

#[test]
fn a_joining_datacenter_receives_shipped_writes_but_its_clients_use_all_replicas() {
    let share = |id| OwnerShare {
        datacenter: format!("dc{id}"),
        disk_id: 0,
        rack: None,
        vnodes: 1,
        token_source: NodeId(id),
    };
    let layout = |count| Layout {
        replication_factor: 1,
        datacenter_factors: BTreeMap::new(),
        owners: (1..=count).map(|id| (NodeId(id), share(id))).collect(),
    };
    let transition =
        RingTransition { phase: TransitionPhase::Joint, target_layout: layout(2), dead_owners: [].into() };
    let ring =
        Plan { epoch: 1, routing_epoch: 1, layout: layout(1), transition: Some(transition) }.rings().routing;
    assert_eq!(ring.datacenters().len(), 2);
    assert_eq!(["dc1", "dc2"].map(|name| ring.local(name).members().len()), [1, 2]);
}
