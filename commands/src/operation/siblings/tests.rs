//! Compares VC.SET and VC.DEL with a model that tracks the *causal history* of each node and client, which is
//! the exact set of writes that the node or client knows of. In that comparison, a row may at first reach
//! only some of the replicas. Other tests in this file cover individual cases and the limits on siblings.

use std::collections::{BTreeMap, BTreeSet};

use gyre_storage::{KeyRef, ValueView};
use proptest::prelude::*;

use super::super::{Rmw, apply_in_context, newest_version_in_context};
use super::*;
use crate::rmw::apply;

const NOW: UnixMillis = UnixMillis(1_000);
const NODES: usize = 3;
const CLIENTS: usize = 3;

/// One event of a test run. Sets of nodes are bit masks.
#[derive(Clone, Copy, Debug)]
enum Step {
    /// VC.GET: a client reads and merges the records of `nodes`.
    VcGet { client: usize, nodes: u8 },
    /// VC.SET on `node`, which first reads the records of the nodes in `read_from`. The row is delivered to
    /// `node` and to the nodes in `recipients`.
    VcSet { client: usize, node: usize, read_from: u8, recipients: u8, omits_context: bool },
    /// Like `VcSet`, but for VC.DEL.
    VcDel { client: usize, node: usize, read_from: u8, recipients: u8 },
    /// A plain SET or DEL (one without a context) on `node`. Its timestamp is backdated, to simulate a slow
    /// clock: it is roughly the timestamp that `node` would have assigned `clock_lag_writes` writes earlier.
    PlainWrite { node: usize, recipients: u8, is_deletion: bool, clock_lag_writes: u64 },
    /// One node merges the record of another.
    Sync { from: usize, to: usize },
    /// A node loses its disk and continues as a new actor.
    LoseDisk { node: usize },
}

fn any_step() -> impl Strategy<Value = Step> {
    let (node, client, mask) = (0..NODES, 0..CLIENTS, 0..1u8 << NODES);
    prop_oneof![
        4 => (client.clone(), mask.clone()).prop_map(|(client, nodes)| Step::VcGet { client, nodes }),
        6 => (client.clone(), node.clone(), mask.clone(), mask.clone(), any::<bool>()).prop_map(
            |(client, node, read_from, recipients, omits_context)| Step::VcSet { client, node, read_from, recipients, omits_context }
        ),
        2 => (client, node.clone(), mask.clone(), mask.clone())
            .prop_map(|(client, node, read_from, recipients)| Step::VcDel { client, node, read_from, recipients }),
        1 => (node.clone(), mask, any::<bool>(), 0..60u64)
            .prop_map(|(node, recipients, is_deletion, clock_lag_writes)| Step::PlainWrite { node, recipients, is_deletion, clock_lag_writes }),
        3 => (node.clone(), node.clone()).prop_map(|(from, to)| Step::Sync { from, to }),
        1 => node.prop_map(|node| Step::LoseDisk { node }),
    ]
}

/// A write in the model: its base version, and the writes that it has replaced.
#[derive(Clone, Debug, Default)]
struct ModelWrite {
    base: Version,
    replaced_writes: BTreeSet<u64>,
    is_plain: bool,
    is_deletion: bool,
}

/// A causal history: all known writes, by their ID.
#[derive(Clone, Debug, Default)]
struct History(BTreeMap<u64, ModelWrite>);

impl History {
    fn base(&self) -> Version {
        self.0.values().map(|model_write| model_write.base).max().unwrap_or_default()
    }

    /// The causal maxima, which are the values that a read must return. Only the known writes that have the
    /// newest base are considered. Such a write is a causal maximum if it is not a deletion and none of the
    /// other considered writes has replaced it.
    fn causal_maxima(&self) -> BTreeSet<u64> {
        let base = self.base();
        let current_writes = || self.0.iter().filter(|(_, model_write)| model_write.base == base);
        let replaced_writes: BTreeSet<u64> = current_writes()
            .flat_map(|(_, model_write)| model_write.replaced_writes.iter().copied())
            .collect();
        current_writes()
            .filter(|(write_id, model_write)| !model_write.is_deletion && !replaced_writes.contains(write_id))
            .map(|(write_id, _)| *write_id)
            .collect()
    }

    fn known_writes(&self) -> BTreeSet<u64> {
        self.0
            .iter()
            .flat_map(|(write_id, model_write)| {
                model_write.replaced_writes.iter().copied().chain([*write_id])
            })
            .collect()
    }

    fn join(&mut self, other: &History) {
        self.0.extend(other.0.iter().map(|(write_id, model_write)| (*write_id, model_write.clone())));
    }
}

/// A node's real state (`record`) and its state in the model (`history`).
#[derive(Clone, Default)]
struct Node {
    record: Record,
    history: History,
    actor: u64,
}

struct World {
    nodes: Vec<Node>,
    /// For each client, the context from its last VC.GET, and the IDs of the writes that the context covers.
    contexts: Vec<(CausalContext, BTreeSet<u64>)>,
    next_write_id: u64,
}

fn key() -> KeyRef<'static> {
    KeyRef::new(0, b"cart")
}

impl World {
    fn new() -> World {
        let node = |index| Node { actor: index as u64 + 1, ..Node::default() };
        World {
            nodes: (0..NODES).map(node).collect(),
            contexts: vec![Default::default(); CLIENTS],
            next_write_id: 1,
        }
    }

    /// The merged record and the merged history of `nodes`.
    fn read(&self, nodes: u8) -> (Record, History) {
        let selected = self.nodes.iter().enumerate().filter(|(index, _)| nodes & 1 << index != 0);
        selected.fold(Default::default(), |(record, mut history), (_, node)| {
            history.join(&node.history);
            (record.merge(&node.record), history)
        })
    }

    fn step(&mut self, step: Step) {
        match step {
            Step::VcGet { client, nodes } => {
                let (record, history) = self.read(nodes);
                assert_agrees(&record, &history);
                self.contexts[client] = (CausalContext::of(&record), history.known_writes());
            }
            Step::VcSet { client, node, read_from, recipients, omits_context } => {
                let (context, replaced_writes) =
                    if omits_context { Default::default() } else { self.contexts[client].clone() };
                let value = self.next_write_id.to_string();
                let mut bytes = Vec::new();
                context.encode(&mut bytes);
                let set = Rmw::SetSibling { context: &bytes, value: value.as_bytes(), expiry: None };
                self.write(node, read_from, recipients, &context, replaced_writes, &set);
            }
            Step::VcDel { client, node, read_from, recipients } => {
                let (context, replaced_writes) = self.contexts[client].clone();
                let mut bytes = Vec::new();
                context.encode(&mut bytes);
                let delete = Rmw::DeleteSiblings { context: &bytes };
                self.write(node, read_from, recipients, &context, replaced_writes, &delete);
            }
            Step::PlainWrite { node, recipients, is_deletion, clock_lag_writes } => {
                let hlc = self.next_timestamp(node, 0).saturating_sub(clock_lag_writes * 16).max(1);
                let version = Version { hlc: Hlc(hlc), node: self.next_write_id };
                let value = self.next_write_id.to_string();
                let row = Record::from_register(version, None, (!is_deletion).then_some(value.as_bytes()));
                let model_write =
                    ModelWrite { base: version, is_plain: true, is_deletion, ..ModelWrite::default() };
                self.deliver(
                    recipients | 1 << node,
                    &row,
                    &History([(self.next_write_id, model_write)].into()),
                );
                self.next_write_id += 1;
            }
            Step::Sync { from, to } => {
                let Node { record, history, .. } = self.nodes[from].clone();
                self.deliver(1 << to, &record, &history);
            }
            Step::LoseDisk { node } => {
                let actor = self.nodes[node].actor + NODES as u64;
                self.nodes[node] = Node { actor, ..Node::default() };
            }
        }
        self.nodes.iter().for_each(|node| assert_agrees(&node.record, &node.history));
    }

    /// The next timestamp of `node`, which is greater than `newest_known_hlc`. Each node's clock has a
    /// different skew.
    fn next_timestamp(&self, node: usize, newest_known_hlc: u64) -> u64 {
        (Hlc::from_millis(NOW.0).0 + self.next_write_id * 16 + node as u64 * 50).max(newest_known_hlc + 1)
    }

    fn write(
        &mut self,
        node: usize,
        read_from: u8,
        recipients: u8,
        context: &CausalContext,
        replaced_writes: BTreeSet<u64>,
        rmw: &Rmw<'_>,
    ) {
        let (record, mut history) = self.read(read_from | 1 << node);
        let newest_known_hlc = newest_version_in_context(rmw, &record).unwrap().hlc.0;
        let hlc = self.next_timestamp(node, newest_known_hlc);
        let dot = Dot { timestamp: hlc, actor: self.nodes[node].actor };
        let effect = apply_in_context(rmw, &record, NOW, dot).unwrap();
        let base = history.base().max(context.base);
        let is_deletion = matches!(rmw, Rmw::DeleteSiblings { .. });
        // A node that receives the row learns of all writes that the actor knows of, except for plain writes
        // (those without a context), which are stored in the register.
        history.0.retain(|_, model_write| !model_write.is_plain);
        history
            .0
            .insert(self.next_write_id, ModelWrite { base, replaced_writes, is_plain: false, is_deletion });
        self.next_write_id += 1;
        let Some(row) = effect.row else { return };
        let version = Version { hlc: Hlc(hlc), node: node as u64 + 1 };
        self.deliver(recipients | 1 << node, &Record::from_row(&row.to_row(key(), version)), &history);
    }

    fn deliver(&mut self, nodes: u8, rows: &Record, history: &History) {
        for (index, node) in self.nodes.iter_mut().enumerate() {
            if nodes & 1 << index != 0 {
                node.record = node.record.merge(rows);
                node.history.join(history);
            }
        }
    }
}

/// Asserts that the record's siblings are exactly the causal maxima of the history.
fn assert_agrees(record: &Record, history: &History) {
    let visible: Vec<u64> =
        record.siblings(NOW).iter().map(|sibling| parse_write_id(sibling.value)).collect();
    assert_eq!(
        visible.iter().copied().collect::<BTreeSet<u64>>(),
        history.causal_maxima(),
        "{record:?}\n{history:?}"
    );
    assert_eq!(record.view(NOW).map(parse_write_id), visible.first().copied());
    assert_eq!(&Record::decode(record.encoded()).unwrap(), record);
}

fn parse_write_id(view: ValueView<'_>) -> u64 {
    std::str::from_utf8(&view.text().unwrap()).unwrap().parse().unwrap()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2_000))]

    #[test]
    fn reads_return_exactly_the_values_that_no_known_write_has_replaced(steps in prop::collection::vec(any_step(), 1..60)) {
        let mut world = World::new();
        steps.into_iter().for_each(|step| world.step(step));
        let (merged_record, history) = world.read(u8::MAX);
        assert_agrees(&merged_record, &history);
        for node in &world.nodes {
            let missing = merged_record.rows_missing_in(&node.record, key());
            let repaired = missing.fold(node.record.clone(), |record, row| record.merge(&Record::from_row(&row)));
            prop_assert_eq!(repaired.digest(), merged_record.digest());
        }
    }
}

/// A key that only one node writes.
#[derive(Default)]
struct SingleWriter {
    record: Record,
    writes: u64,
}

impl SingleWriter {
    fn run(&mut self, rmw: &Rmw<'_>, actor: u64) -> RmwEffect {
        let timestamp = newest_version_in_context(rmw, &self.record).unwrap().hlc.0 + 1;
        let effect = if rmw.has_causal_context() {
            apply_in_context(rmw, &self.record, NOW, Dot { timestamp, actor }).unwrap()
        } else {
            apply(rmw, &self.record, NOW, actor).unwrap()
        };
        if let Some(row) = &effect.row {
            self.writes += 1;
            let version = Version { hlc: Hlc(timestamp), node: 1 };
            self.record = self.record.merge(&Record::from_row(&row.to_row(key(), version)));
        }
        effect
    }

    fn put(&mut self, context: &[u8], value: &[u8]) -> RmwEffect {
        self.run(&Rmw::SetSibling { context, value, expiry: None }, 1)
    }

    fn context(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        CausalContext::of(&self.record).encode(&mut bytes);
        bytes
    }

    fn values(&self) -> Vec<Vec<u8>> {
        let texts = self.record.siblings(NOW).into_iter().filter_map(|sibling| sibling.value.text());
        texts.map(std::borrow::Cow::into_owned).collect()
    }
}

fn plain_record(version: u64, value: &[u8]) -> Record {
    Record::from_register(Version { hlc: Hlc(version), node: 1 }, None, Some(value))
}

#[test]
fn a_plain_value_that_the_context_does_not_cover_remains_as_a_sibling() {
    let mut key = SingleWriter { record: plain_record(5, b"plain"), writes: 0 };
    let context = key.context();
    key.put(b"", b"blind");
    assert_eq!(key.values(), [&b"blind"[..], b"plain"]);
    key.put(&context, b"seen");
    assert_eq!(key.values(), [&b"seen"[..], b"blind"], "the context covers only the plain value");
}

#[test]
fn a_context_from_before_a_plain_set_does_not_cover_the_newly_set_value() {
    let mut key = SingleWriter::default();
    key.put(b"", b"first");
    let context = key.context();
    let later = key.record.newest_version().hlc.0 + 10;
    key.record = key.record.merge(&plain_record(later, b"set"));
    assert_eq!(key.values(), [b"set"], "SET replaces all siblings");
    key.put(&context, b"second");
    assert_eq!(key.values(), [&b"second"[..], b"set"]);
}

#[test]
fn an_rmw_without_a_context_reads_the_newest_sibling_and_replaces_all_siblings() {
    let mut key = SingleWriter::default();
    key.put(b"", b"1");
    key.put(b"", b"40");
    let effect = key.run(&Rmw::Add { delta: 2 }, 1);
    assert_eq!(effect.reply, RmwReply::Integer(42));
    assert_eq!(key.values(), [b"42"]);
    assert!(key.record.is_register_only());
    key.put(b"", b"7");
    assert_eq!(key.run(&Rmw::Append { value: b"x", bytes_max: 100 }, 1).reply, RmwReply::Integer(2));
    assert_eq!(key.values(), [b"7x"]);
    key.put(b"", b"8");
    assert_eq!(key.run(&Rmw::GetDelete, 1).reply, RmwReply::Bytes(b"8".to_vec()));
    assert!(key.values().is_empty() && key.record.is_register_only());
}

#[test]
fn a_deletion_replies_with_the_number_of_removed_values_and_writes_no_row_if_there_are_none() {
    let mut key = SingleWriter { record: plain_record(5, b"plain"), writes: 0 };
    assert_eq!(key.run(&Rmw::DeleteSiblings { context: b"" }, 1).reply, RmwReply::Integer(0));
    assert_eq!(key.writes, 0);
    key.put(b"", b"a");
    let context = key.context();
    key.put(b"", b"b");
    let delete = Rmw::DeleteSiblings { context: &context };
    assert_eq!(key.run(&delete, 1).reply, RmwReply::Integer(2));
    assert_eq!(key.values(), [b"b"]);
    assert_eq!(key.run(&delete, 1).reply, RmwReply::Integer(0));
    assert_eq!(key.writes, 3, "the repeated deletion writes nothing");
    let latest_context = key.context();
    assert_eq!(key.run(&Rmw::DeleteSiblings { context: &latest_context }, 1).reply, RmwReply::Integer(1));
    assert!(key.record.view(NOW).is_none() && !key.record.is_absent());
}

#[test]
fn expired_siblings_are_hidden_and_removed_by_the_next_write() {
    let mut key = SingleWriter::default();
    let soon = UnixMillis(NOW.0 + 1);
    key.run(&Rmw::SetSibling { context: b"", value: b"soon", expiry: Some(soon) }, 1);
    key.put(b"", b"stays");
    assert_eq!(key.values(), [&b"stays"[..], b"soon"]);
    assert_eq!(key.record.siblings(soon).len(), 1);
    let new = Rmw::SetSibling { context: b"", value: b"new", expiry: None };
    let effect = apply_in_context(&new, &key.record, soon, Dot { timestamp: 1 << 40, actor: 1 }).unwrap();
    let NewBody::Siblings { set, .. } = &effect.row.unwrap().body else { panic!("not a sibling set") };
    let set = SiblingSet::decode(set).unwrap();
    let remaining: Vec<&[u8]> = set.siblings().iter().map(|sibling| sibling.value).collect();
    assert_eq!(remaining, [&b"stays"[..], b"new"]);
    let context = key.context();
    key.run(&Rmw::SetSibling { context: &context, value: b"late", expiry: Some(NOW) }, 1);
    assert!(key.values().is_empty(), "an expiry in the past deletes the values that the context covers");
}

#[test]
fn a_deletion_removes_a_sibling_even_if_the_primary_considers_it_expired() {
    let (mut key, soon) = (SingleWriter::default(), UnixMillis(NOW.0 + 1));
    key.run(&Rmw::SetSibling { context: b"", value: b"soon", expiry: Some(soon) }, 1);
    let delete = Rmw::DeleteSiblings { context: &key.context() };
    let effect = apply_in_context(&delete, &key.record, soon, Dot { timestamp: 1 << 40, actor: 1 }).unwrap();
    let NewBody::Siblings { set, .. } = &effect.row.unwrap().body else { panic!("not a sibling set") };
    assert!(SiblingSet::decode(set).unwrap().siblings().is_empty());
}

#[test]
fn many_siblings_raise_an_alert_and_at_the_limit_only_the_newest_is_kept() {
    let mut key = SingleWriter::default();
    for count in 1..SIBLINGS_MAX {
        let sibling_count_alert = key.put(b"", count.to_string().as_bytes()).sibling_count_alert;
        let expected =
            (count >= SIBLINGS_WARN_THRESHOLD).then_some(SiblingAlert::Many { sibling_count: count });
        assert_eq!((sibling_count_alert, key.values().len()), (expected, count));
    }
    let effect = key.put(b"", b"last");
    assert_eq!(
        effect.sibling_count_alert,
        Some(SiblingAlert::OnlyNewestKept { dropped_count: SIBLINGS_MAX - 1 })
    );
    assert_eq!(key.values(), [b"last"]);
}

#[test]
fn over_the_size_limit_only_the_newest_sibling_is_kept_and_an_oversized_value_is_rejected() {
    let mut key = SingleWriter::default();
    let longest_value = vec![b'x'; SIBLING_BYTES_MAX];
    for _ in 0..SIBLINGS_TOTAL_BYTES_MAX / SIBLING_BYTES_MAX {
        assert_eq!(key.put(b"", &longest_value).sibling_count_alert, None);
    }
    assert_eq!(
        key.put(b"", b"y").sibling_count_alert,
        Some(SiblingAlert::OnlyNewestKept { dropped_count: 4 })
    );
    assert_eq!(key.values(), [b"y"]);
    let oversized_value = vec![b'x'; SIBLING_BYTES_MAX + 1];
    let set = Rmw::SetSibling { context: b"", value: &oversized_value, expiry: None };
    let dot = Dot { timestamp: 1 << 40, actor: 1 };
    assert_eq!(apply_in_context(&set, &key.record, NOW, dot), Err(RmwError::SiblingTooLong));
}

#[test]
fn a_key_that_many_actors_have_written_gets_a_new_base_and_keeps_its_siblings() {
    let mut key = SingleWriter::default();
    let mut previous_context = Vec::new();
    for actor in 1..=ACTORS_REBASE_THRESHOLD as u64 + 3 {
        previous_context = key.context();
        let value = actor.to_string();
        // Each write's context covers all earlier writes except the previous one, so two siblings remain.
        let context = CausalContext::decode(&previous_context).unwrap();
        let mut seen_writes = context.seen_writes.clone();
        // Remove the entry of the previous actor from the version vector.
        seen_writes.retain(|seen_writes| seen_writes + 1 != actor);
        let mut bytes = Vec::new();
        CausalContext { seen_writes, ..context }.encode(&mut bytes);
        key.run(&Rmw::SetSibling { context: &bytes, value: value.as_bytes(), expiry: None }, actor);
        assert_eq!(key.values().len() as u64, 2.min(actor), "actor {actor}");
    }
    let state = key.record.sibling_state();
    assert!(state.set.version_vector().len() < 10, "{} actors", state.set.version_vector().len());
    assert!(state.base > Version::ZERO);
    key.put(&previous_context, b"merged");
    assert_eq!(
        key.values().len(),
        2,
        "a context from before the new base still replaces the values that it covers"
    );
}

/// Returns three sizes in bytes: that of the newest row without its values, that of the record without its
/// values, and that of the context token that VC.GET returns.
fn metadata_bytes(key: &SingleWriter) -> [usize; 3] {
    let total_value_bytes: usize = key.values().iter().map(Vec::len).sum();
    let cell = key.record.sibling_cells().max_by_key(|cell| cell.version).unwrap();
    let value_bytes: usize =
        SiblingSet::decode(cell.set).unwrap().siblings().iter().map(|s| s.value.len()).sum();
    // A row's value consists of a header byte, the base version and the sibling set.
    let row = 1 + 16 + cell.set.len() - value_bytes;
    let token = CausalContext::of(&key.record).token(7, super::tests::key()).len();
    [row, key.record.encoded().len() - total_value_bytes, token]
}

/// Checks the table of metadata sizes in `docs/siblings.md`.
#[test]
fn metadata_sizes_for_one_five_and_twenty_actors_match_the_documentation() {
    for (actors, merged_sizes, concurrent_sizes) in [
        (1, [40, 76, 62], [40, 76, 62]),
        (5, [104, 140, 147], [120, 156, 147]),
        (20, [344, 380, 467], [420, 456, 467]),
    ] {
        let value = [b'x'; 64];
        let [mut merged_key, mut concurrent_key] = [SingleWriter::default(), SingleWriter::default()];
        for actor in 1..=actors {
            let context = merged_key.context();
            merged_key.run(&Rmw::SetSibling { context: &context, value: &value, expiry: None }, actor);
            concurrent_key.run(&Rmw::SetSibling { context: b"", value: &value, expiry: None }, actor);
        }
        assert_eq!(
            (metadata_bytes(&merged_key), merged_key.values().len()),
            (merged_sizes, 1),
            "{actors} actors"
        );
        let count = usize::try_from(actors).unwrap();
        assert_eq!(
            (metadata_bytes(&concurrent_key), concurrent_key.values().len()),
            (concurrent_sizes, count),
            "{actors} actors"
        );
    }
}
