//! Measures the bytes and rows that an anti-entropy session transfers between two nodes that hold a million
//! keys each. The program uses real stores and the real `Repair` state machine, but no network.
//!
//! The measurements validate a cost model, which is then extrapolated to a billion keys. One of the
//! measurements puts the million keys into only sixteen slots. A node with a billion keys in all 16,384 slots
//! has about the same number of keys per slot, so these sixteen slots serve as a sample of such a node.
//! `docs/performance.md` shows the results.
//!
//!     cargo run --release -p gyre-cluster --example repair_figures [KEYS]
#![allow(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    clippy::cast_precision_loss,
    reason = "a measurement tool with no untrusted input"
)]

use std::collections::VecDeque;
use std::env;
use std::sync::Arc;
use std::time::{Duration, Instant};

use gyre_cluster::node::NodeId;
use gyre_cluster::repair::{
    Repair, RepairConfig, RepairEffect, RepairMode, RepairWork, VerifiedTimes, WorkId,
};
use gyre_cluster::ring::{Ring, RingMember};
use gyre_cluster::time::MonoMicros;
use gyre_storage::tree::PrefixRange;
use gyre_storage::{Body, Cell, Hlc, KeyRef, Row, SlotSet, Store, Version};

const VALUE: [u8; 64] = [7; 64];
const SLOTS: f64 = 16_384.0;
/// Number of slots that serve as a sample of a node with a billion keys. [`sampled_key_name`] gives each key
/// one of sixteen hash tags, and each tag maps to a different slot.
const SAMPLE_SLOTS: u64 = 16;
/// Maximum relative error of the model's prediction. The program panics if the error is larger in a session
/// in which at least 1,000 keys differ.
const MODEL_ERROR_MAX: f64 = 0.15;
/// Overhead of each message: the frame header and the message type.
const MESSAGE_OVERHEAD_BYTES: u64 = 15;

struct Node {
    store: Store,
    repair: Repair,
    inbox: VecDeque<Vec<u8>>,
    pending_work: VecDeque<(WorkId, RepairWork)>,
}

/// Cost of one anti-entropy session.
struct SessionCost {
    bytes: u64,
    messages: u64,
    rows: u64,
    /// Number of keys that were compared one by one, because the digests of their ranges differed.
    keys_listed: u64,
    elapsed: Duration,
}

/// Two replicas of the same keys. The node at index 0 has the ID 1, and the node at index 1 has the ID 2.
struct NodePair {
    nodes: [Node; 2],
    /// The hybrid logical clock value that is passed to both nodes. It increases at every step.
    hlc: u64,
    now: MonoMicros,
    /// Maps a key's number to its name.
    key_name_fn: fn(u64) -> String,
}

impl NodePair {
    fn new(key_count: u64, key_name_fn: fn(u64) -> String) -> NodePair {
        let member = |id| RingMember::new(NodeId(id), 150);
        let ring = Arc::new(Ring::build(&[member(1), member(2)], 2));
        let node = |id| {
            let config = RepairConfig {
                interval: Duration::ZERO,
                rate: 1_000_000,
                ..RepairConfig::new(NodeId(id), id, id)
            };
            let repair = Repair::new(config, Arc::clone(&ring), VerifiedTimes::default(), MonoMicros(0));
            Node { store: Store::in_memory(), repair, inbox: VecDeque::new(), pending_work: VecDeque::new() }
        };
        let mut pair = NodePair { nodes: [node(1), node(2)], hlc: 1 << 32, now: MonoMicros(0), key_name_fn };
        for id in [0, 1] {
            pair.nodes[id].repair.peer_up(NodeId(2 - id as u64));
            pair.write_keys(id, 0..key_count, 1);
        }
        pair
    }

    /// Writes the keys with the given `numbers` to the node at index `node`, with the timestamp `time_ms`.
    fn write_keys(&mut self, node: usize, numbers: impl Iterator<Item = u64>, time_ms: u64) {
        let store = &self.nodes[node].store;
        let (mut batch, version) = (store.batch(), Version { hlc: Hlc::from_millis(time_ms), node: 1 });
        for number in numbers {
            let name = (self.key_name_fn)(number);
            let key = KeyRef::new(0, name.as_bytes());
            batch.push(&Row { key, cell: Cell::Register, version, expiry: None, body: Body::Value(&VALUE) });
            if batch.len() == 1_000 {
                store.commit(&mut batch).unwrap();
                store.sync().unwrap();
            }
        }
        store.commit(&mut batch).unwrap();
        store.sync().unwrap();
    }

    /// The digest of all keys, for each of the two nodes.
    fn digests(&self) -> [u64; 2] {
        [0, 1].map(|index| self.nodes[index].store.range_digests(&[PrefixRange::ALL]).unwrap()[0].sum)
    }

    /// Runs an anti-entropy session over `slots` and returns its cost.
    fn run_session(&mut self, slots: &SlotSet) -> SessionCost {
        let started = Instant::now();
        let mut cost =
            SessionCost { bytes: 0, messages: 0, rows: 0, keys_listed: 0, elapsed: Duration::ZERO };
        let initiator = usize::from(!self.nodes[0].repair.status(self.now).pairs[0].is_initiator);
        self.nodes[initiator].repair.request_repair(slots, RepairMode::Incremental);
        let mut is_done = false;
        while !is_done {
            self.now = self.now + Duration::from_millis(1);
            for index in [0, 1] {
                let mut effects = Vec::new();
                self.hlc += 1;
                let (now, hlc, node) = (self.now, Hlc(self.hlc), &mut self.nodes[index]);
                node.repair.tick(now, hlc, &mut effects);
                while let Some(bytes) = node.inbox.pop_front() {
                    node.repair.receive(now, hlc, NodeId(2 - index as u64), &bytes, &mut effects).unwrap();
                }
                while let Some((work_id, work)) = node.pending_work.pop_front() {
                    let output = work.run(&node.store).unwrap();
                    node.repair.on_work_done(now, hlc, work_id, Some(output), &mut effects);
                }
                for effect in effects {
                    match effect {
                        RepairEffect::Send { bytes, .. } => {
                            cost.bytes += bytes.len() as u64 + MESSAGE_OVERHEAD_BYTES;
                            cost.messages += 1;
                            self.nodes[1 - index].inbox.push_back(bytes);
                        }
                        RepairEffect::Work { work_id, work } => {
                            self.nodes[index].pending_work.push_back((work_id, work));
                        }
                        RepairEffect::SessionEnded { stats, error, .. } => {
                            assert_eq!(error, None);
                            cost.rows += stats.rows_pulled + stats.rows_pushed;
                            cost.keys_listed += stats.keys_listed;
                            is_done = true;
                        }
                        RepairEffect::Save { .. } => self.nodes[index].repair.on_saved(true),
                        _ => {}
                    }
                }
            }
        }
        cost.elapsed = started.elapsed();
        cost
    }
}

fn key_name(number: u64) -> String {
    format!("user:{number:012}")
}

/// A key name of the same length as those from [`key_name`], with a hash tag that places the key in one of
/// the [`SAMPLE_SLOTS`] sampled slots.
fn sampled_key_name(number: u64) -> String {
    // Hash the number, so that keys with evenly spaced numbers still cover all sampled slots.
    let tag = number.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 60;
    format!("{{{tag:03}}}{number:012}")
}

fn sampled_slots() -> SlotSet {
    let mut slots = SlotSet::default();
    (0..1_000).for_each(|number| slots.insert(KeyRef::new(0, sampled_key_name(number).as_bytes()).slot()));
    assert_eq!(slots.len() as u64, SAMPLE_SLOTS, "each hash tag must map to a different slot");
    slots
}

/// The model parameters that describe how a session divides up the keys.
#[derive(Clone, Copy)]
struct SessionShape {
    /// Number of slot groups that the session compares one after another.
    slot_groups: f64,
    /// Number of keys in each of the ranges whose digests are compared first, before any range is split.
    keys_per_range: f64,
}

/// The model parameters for `key_count` keys spread over all slots.
fn shape_over_all_slots(key_count: f64) -> SessionShape {
    let keys_per_slot = key_count / SLOTS;
    // A slot group has enough slots to hold about 65,536 keys, but at least one slot and at most 4,096 slots.
    // The first slot group of a session is an exception: it has 256 slots.
    let slots_per_group = (65_536.0 / keys_per_slot).floor().clamp(1.0, 4_096.0);
    let first_group_slots = 256.0f64;
    let slot_groups = 1.0 + ((SLOTS - first_group_slots) / slots_per_group).ceil();
    SessionShape { slot_groups, keys_per_range: (keys_per_slot * slots_per_group).min(key_count) }
}

/// Predicts the bytes that a session transfers, including framing. The nodes hold `key_count` keys, of which
/// `differing_keys` differ between them. The differing keys are assumed to be evenly distributed.
///
/// The numbers that are added up below are the encoded sizes of messages and their fields, in bytes.
fn predicted_bytes(
    key_count: f64,
    differing_keys: f64,
    SessionShape { slot_groups, mut keys_per_range }: SessionShape,
) -> f64 {
    // Three messages per slot group: the request for the slot group's digest, the reply, and the notification
    // that the slot group is verified.
    let mut bytes = slot_groups * (13.0 + 36.0 + 23.0 + 3.0 * MESSAGE_OVERHEAD_BYTES as f64);
    let differing_fraction = differing_keys / key_count;
    let difference_probability = |key_count: f64| 1.0 - (1.0 - differing_fraction).powf(key_count);
    // Each range that differs is split, and the digest and the number of keys of each subrange are sent. This
    // is repeated until the ranges have at most eight keys.
    while keys_per_range > 8.0 {
        let subranges = (keys_per_range / 4.0).floor().clamp(2.0, 16.0);
        let differing_ranges = key_count / keys_per_range * difference_probability(keys_per_range);
        let key_count_field_bytes = if keys_per_range / subranges >= 128.0 { 2.0 } else { 1.0 };
        bytes += differing_ranges * (7.0 + subranges * (8.0 + key_count_field_bytes));
        keys_per_range /= subranges;
    }
    // For each small range that differs, the peer lists the keys in that range. On average, such a range
    // holds `keys_per_range` keys in addition to the key that differs.
    bytes += key_count / keys_per_range
        * difference_probability(keys_per_range)
        * (5.0 + 2.0 + 32.0 * (keys_per_range + 1.0));
    // For each differing key: the request for its record, the record with the key and value, and the record's
    // share of the message overhead.
    let record_bytes = 1.0 + 1.0 + 17.0 + 1.0 + 19.0 + VALUE.len() as f64;
    bytes + differing_keys * (7.0 + 8.0 + record_bytes + 1.0)
}

fn format_bytes(bytes: f64) -> String {
    match bytes {
        b if b < 10e3 => format!("{b:.0} B"),
        b if b < 10e6 => format!("{:.1} kB", b / 1e3),
        b if b < 10e9 => format!("{:.1} MB", b / 1e6),
        b => format!("{:.1} GB", b / 1e9),
    }
}

fn main() {
    let key_count: u64 = env::args().nth(1).map_or(1_000_000, |text| text.parse().unwrap());
    println!("{key_count} keys in all slots");
    measure(key_count, key_name, &SlotSet::all(), shape_over_all_slots(key_count as f64));
    println!("\n{key_count} keys in {SAMPLE_SLOTS} slots");
    // The sampled slots are not adjacent, so each of them is compared as a separate range. The number of
    // slot groups is left at zero here, because `measure` derives it from the number of messages in the first
    // session: no keys differ in that session, so it sends exactly three messages per slot group.
    let sample_shape =
        SessionShape { slot_groups: 0.0, keys_per_range: key_count as f64 / SAMPLE_SLOTS as f64 };
    measure(key_count, sampled_key_name, &sampled_slots(), sample_shape);
    println!("\n| differing keys out of 1,000,000,000 | predicted bytes | bytes per differing key |");
    println!("|---|---|---|");
    for differing_fraction in [0.0, 1e-5, 1e-3, 0.1] {
        let (key_count, differing_keys) = (1e9, 1e9 * differing_fraction);
        let bytes = predicted_bytes(key_count, differing_keys, shape_over_all_slots(key_count));
        let bytes_per_key =
            if differing_keys == 0.0 { "-".into() } else { format_bytes(bytes / differing_keys) };
        println!("| {differing_keys} | {} | {bytes_per_key} |", format_bytes(bytes));
    }
}

/// Runs four sessions over `slots`, with an increasing number of differing keys. Prints the cost of each
/// session next to the number of bytes that the model predicts.
fn measure(key_count: u64, key_name_fn: fn(u64) -> String, slots: &SlotSet, mut shape: SessionShape) {
    let mut pair = NodePair::new(key_count, key_name_fn);
    let started = Instant::now();
    assert_eq!(pair.digests()[0], pair.digests()[1]);
    println!("computing the digests of both nodes took {:.1} s", started.elapsed().as_secs_f64());
    println!(
        "| differing keys out of {key_count} | bytes | messages | keys compared one by one | rows sent \
         | rows per differing key | predicted bytes (error) | seconds |"
    );
    println!("|---|---|---|---|---|---|---|---|");
    for (round, differing_per_million) in [0u64, 10, 1_000, 100_000].into_iter().enumerate() {
        let differing_keys = key_count * differing_per_million / 1_000_000;
        let stride = key_count.checked_div(differing_keys).unwrap_or(1);
        // Each node has the newer version of half of the differing keys.
        for node in [0u64, 1] {
            let numbers =
                (0..differing_keys).filter(|number| number % 2 == node).map(|number| number * stride);
            pair.write_keys(node as usize, numbers, 10 + round as u64);
        }
        let cost = pair.run_session(slots);
        assert_eq!(pair.digests()[0], pair.digests()[1]);
        if shape.slot_groups == 0.0 {
            shape.slot_groups = (cost.messages / 3) as f64;
        }
        let predicted_bytes = predicted_bytes(key_count as f64, differing_keys as f64, shape);
        let rows_per_key = if differing_keys == 0 {
            "-".into()
        } else {
            format!("{:.3}", cost.rows as f64 / differing_keys as f64)
        };
        println!(
            "| {differing_keys} ({} %) | {} | {} | {} | {} | {rows_per_key} | {} ({:+.0} %) | {:.1} |",
            differing_per_million as f64 / 1e4,
            format_bytes(cost.bytes as f64),
            cost.messages,
            cost.keys_listed,
            cost.rows,
            format_bytes(predicted_bytes),
            (predicted_bytes / cost.bytes as f64 - 1.0) * 100.0,
            cost.elapsed.as_secs_f64()
        );
        let error = predicted_bytes / cost.bytes as f64 - 1.0;
        assert!(
            differing_keys < 1_000 || error.abs() <= MODEL_ERROR_MAX,
            "the model's relative error is {error}"
        );
    }
}
