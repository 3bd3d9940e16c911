//! Gossip at the maximum cluster size: messages stay within the size limit, and the state of every member is
//! eventually sent. A SYN, the first message of a gossip exchange, has room for only one *page* of the member
//! list, so successive SYNs carry successive pages. An urgent update is *piggybacked*: for a while, it is
//! added to every SYN.

use std::collections::BTreeSet;

use super::*;
use crate::topology::MEMBERS_MAX;

const MEMBER_COUNT: u64 = MEMBERS_MAX as u64;

/// Maps `index` to a node ID. Like real, random node IDs, the results are spread over the whole 64-bit range.
fn scattered_id(index: u64) -> u64 {
    index.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1
}

fn large_cluster() -> (Topology, Vec<NodeId>) {
    let ids: Vec<u64> = (1..=MEMBER_COUNT).map(scattered_id).collect();
    (topology(ids.iter().copied()), ids.into_iter().map(NodeId).collect())
}

/// Creates the node `ids[index]`, which already has every member's gossip entries, and has recorded `counter`
/// as the heartbeat counter of every member.
fn node_with_full_state(index: usize, ids: &[NodeId], topology: &Topology, counter: u64) -> Gossip {
    let mut gossip = node(ids[index].0, 1, topology, START);
    let values = node_state(1).encode_values();
    for peer in gossip.members.iter_mut() {
        peer.heartbeat = Heartbeat { incarnation: 1, counter };
        if peer.id != ids[index] {
            peer.entries.publish(values.to_vec());
        }
    }
    gossip
}

#[test]
fn messages_stay_within_the_size_limit_and_successive_pages_cover_all_members() {
    let (topology, ids) = large_cluster();
    let mut nodes =
        [node_with_full_state(0, &ids, &topology, 40_000), node_with_full_state(1, &ids, &topology, 40_001)];
    let mut covered_ids = BTreeSet::new();
    let mut pages = 0;
    while covered_ids.len() < ids.len() {
        let syn = nodes[0].build_syn();
        assert!(syn.encoded_bytes() > MESSAGE_BYTES_MAX - 2 * DIGEST_BYTES_MAX, "a page fills the message");
        let covered_before = covered_ids.len();
        covered_ids.extend(syn.digests.iter().map(|digest| digest.id));
        assert!(covered_ids.len() > covered_before, "each page starts where the previous one ended");
        let (ack, _) = deliver(&mut nodes[1], ids[0], &syn, START);
        let ack = ack.unwrap();
        assert!(ack.digests.len() > 1_000, "the ACK carries the newer heartbeats: {}", ack.digests.len());
        deliver(&mut nodes[0], ids[1], &ack, START);
        pages += 1;
    }
    assert!(pages <= 6, "{pages} pages");
}

#[test]
fn a_new_node_receives_the_state_of_all_members() {
    let (topology, ids) = large_cluster();
    let mut nodes = vec![node(ids[0].0, 1, &topology, START), node_with_full_state(1, &ids, &topology, 7)];
    let mut exchanges = 0;
    let knows_all_members = |gossip: &Gossip| {
        gossip.members.iter().all(|peer| node_state::NodeState::from_entries(&peer.entries).is_some())
    };
    while !knows_all_members(&nodes[0]) {
        exchange(&mut nodes, 0, 1, START);
        exchanges += 1;
        assert!(exchanges < 400, "too many exchanges for the entries of {MEMBER_COUNT} members");
    }
    // Compare the two nodes' views of every member except `nodes[0]`. Their views of that member differ,
    // because `nodes[1]` was set up with a heartbeat counter of 7 for `nodes[0]`, whose real counter is still
    // 0.
    let digests_of_other_members = |gossip: &Gossip| {
        gossip.members.iter().filter(|peer| peer.id != ids[0]).map(Peer::digest).collect::<Vec<_>>()
    };
    assert!(digests_of_other_members(&nodes[0]) == digests_of_other_members(&nodes[1]));
}

#[test]
fn urgent_updates_are_piggybacked_on_every_page() {
    let (topology, ids) = large_cluster();
    let mut nodes =
        [node_with_full_state(0, &ids, &topology, 9), node_with_full_state(1, &ids, &topology, 9)];
    let updated_member = ids[2];
    let index = nodes[0].members.find(0, updated_member).unwrap();
    let delta = Delta {
        id: updated_member,
        incarnation: 1,
        after_version: 1,
        entries: [GossipEntry { kind: 13, version: 2, value: [1].into() }].into(),
    };
    // An entry of kind 13 is the flag `is_incomplete`, and a change of that flag is urgent.
    nodes[0].apply_delta(&delta, &mut Vec::new());
    // Start each page just after the updated member, so that its digest is in the SYN only if it is
    // piggybacked.
    for round in 0..=PIGGYBACK_ROUNDS {
        nodes[0].page_start = index + 1;
        let syn = nodes[0].build_syn();
        assert!(syn.digests.iter().any(|digest| digest.id == updated_member), "round {round}");
        nodes[0].tick(at_round(round), &mut Vec::new());
    }
    nodes[0].page_start = index + 1;
    assert!(
        !nodes[0].build_syn().digests.iter().any(|digest| digest.id == updated_member),
        "piggybacking has ended"
    );
    nodes[0]
        .apply_delta(&Delta { after_version: 2, entries: floor_entries(3).into(), ..delta }, &mut Vec::new());
    nodes[0].page_start = index + 1;
    assert!(
        !nodes[0].build_syn().digests.iter().any(|digest| digest.id == updated_member),
        "a change of the retention floor is not piggybacked"
    );
}

fn at_round(round: u64) -> MonoMicros {
    at(round * 1_000)
}

/// A list with a single entry of kind 10, which is a node's retention floor.
fn floor_entries(version: u64) -> Vec<GossipEntry> {
    vec![GossipEntry { kind: 10, version, value: [1; 9].into() }]
}

#[test]
fn the_number_of_piggybacked_updates_is_bounded() {
    let (topology, ids) = large_cluster();
    let mut gossip = node_with_full_state(0, &ids, &topology, 9);
    ids.iter().for_each(|id| gossip.piggyback(*id));
    gossip.piggyback(ids[ids.len() - 1]);
    assert_eq!(gossip.piggybacked.len(), PIGGYBACK_MEMBERS_MAX);
    assert!(gossip.build_syn().encoded_bytes() <= MESSAGE_BYTES_MAX);
}
