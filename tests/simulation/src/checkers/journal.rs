//! A journal of every row ever created. Checks that no row is fabricated or mutated, that no version is
//! assigned twice, and that a node's versions exceed all versions that the node has previously assigned or
//! has returned to a client.
//!
//! Each operation has a unique number, its *tag*. Every value that an operation writes contains the text
//! `#<tag>;`, called a *marker*, which tells the checkers which operation wrote the value.

use std::collections::{BTreeMap, BTreeSet};

use gyre_cluster::clock::SKEW_MS_MAX_DEFAULT;
use gyre_storage::key::murmur3_128;
use gyre_storage::siblings::{Dot, Sibling, SiblingSet};
use gyre_storage::{
    Body, Cell, ElementId, ElementKind, Hlc, KeyRef, Patch, PatchedElement, Record, Row, UnixMillis, Version,
};

use super::chunks::has_obsolete_value;
use crate::history::Key;
use crate::node::node_id;
use crate::plan::RunPlan;
use crate::queue::{Micros, SECOND};
use crate::random::mix;

/// How far a node's *clock ceiling* may be ahead of the timestamp of its newest row. The clock ceiling is an
/// upper bound on the node's hybrid logical clock. It is persisted, and the clock resumes from it after a
/// restart.
const CLOCK_CEILING_LEAD_MS: u64 = 400;

/// How long an operation may still write a row after its client has received `-TIMEOUT`. The limit allows for
/// two delays. First, a primary may start a forwarded operation as late as the deadline that the forwarding
/// node has set, and the clocks of the two nodes may differ. Second, the operation may then run until its own
/// timeout.
const LATE_WRITE_DELAY_MAX: Micros = 8 * SECOND;

/// The journal entry of a row.
#[derive(Clone, Copy, Debug)]
struct JournalEntry {
    content_hash: u64,
    expiry_ms: Option<u64>,
    is_tombstone: bool,
    is_sibling_row: bool,
}

#[derive(Default)]
struct KeyRows {
    /// The entry of each row, by its cell and version.
    rows: BTreeMap<(Cell, Version), JournalEntry>,
    /// For each operation, the lowest version among the rows that it wrote. A row is attributed to the
    /// operation whose marker comes last in the row's value. An operation can produce two rows: one in a
    /// rejected compare-and-set, and one when another node retries it.
    versions_by_tag: BTreeMap<u64, Version>,
    /// The dot (the unique ID in a dotted version vector) of the sibling that each operation wrote.
    dots: BTreeMap<u64, Dot>,
    /// The hash of each sibling's value.
    sibling_hashes: BTreeMap<Dot, u64>,
    /// The ID and version of the element that each operation added.
    element_ids: BTreeMap<u64, (ElementId, Version)>,
}

impl KeyRows {
    /// Whether an operation has replaced the register's value with elements, at a later version than `version`.
    fn is_rewritten_since(&self, version: Version) -> bool {
        let marker = Cell::Element { id: ElementId::REWRITTEN };
        self.rows.range((marker, version)..).next().is_some_and(|((cell, _), _)| *cell == marker)
    }
}

/// The journal of all rows that were created in a run, by key.
pub(crate) struct Journal {
    keys: Vec<KeyRows>,
    /// For each node and key, the greatest version that the node has assigned, or has returned to a client,
    /// since the node started.
    known_versions: BTreeMap<(usize, usize), Version>,
    /// For each node and key, the greatest version that the node has assigned to an acknowledged write.
    /// Unlike `known_versions`, this map is kept when the node restarts.
    acknowledged: BTreeMap<(usize, usize), Version>,
    /// Whether every node has used approximately the correct time so far.
    is_time_correct: bool,
    /// The versions that read-modify-writes in progress have reserved, each with the index of its key.
    reserved_versions: BTreeSet<(usize, Version)>,
    violation: Option<String>,
    rows_created: u64,
    /// The versions of all `FLUSHDB` commands. Each acts as a tombstone for all keys of the flushed database.
    flush_versions: BTreeSet<Version>,
    /// The end time of each operation that has timed out, by tag.
    timed_out_at: BTreeMap<u64, Micros>,
}

impl Journal {
    pub(crate) fn new(plan: &RunPlan) -> Journal {
        Journal {
            keys: std::iter::repeat_with(KeyRows::default).take(plan.keys.len()).collect(),
            known_versions: BTreeMap::new(),
            reserved_versions: BTreeSet::new(),
            acknowledged: BTreeMap::new(),
            is_time_correct: plan.are_most_clocks_correct(),
            violation: None,
            rows_created: 0,
            flush_versions: BTreeSet::new(),
            timed_out_at: BTreeMap::new(),
        }
    }

    /// Records that an operation timed out at `now`, so that its outcome is unknown.
    pub(crate) fn record_timeout(&mut self, tag: u64, now: Micros) {
        self.timed_out_at.insert(tag, now);
    }

    /// Records that `node` has started a read-modify-write of `key`, and has reserved `version` for the row
    /// that the operation may write.
    pub(crate) fn record_reservation(&mut self, node: usize, key: KeyRef<'_>, version: Version) {
        if let Some(key) = Key::index_of(key.key).filter(|_| version.node == node_id(node).0) {
            self.check_new_version(node, key, version);
            self.reserved_versions.insert((key, version));
        }
    }

    /// Checks that `version`, which `node` has just assigned, exceeds every version of `key` that the node
    /// has previously assigned or returned.
    fn check_new_version(&mut self, node: usize, key: usize, version: Version) {
        let greatest_version = self.known_versions.entry((node, key)).or_default();
        let previous_greatest = std::mem::replace(greatest_version, version.max(*greatest_version));
        if version <= previous_greatest {
            let message = format!(
                "node {node} assigned {version:?} to key {key} after it had assigned or returned {previous_greatest:?}"
            );
            self.record_violation(message);
        }
    }

    /// Records that `node`, as coordinator, sends or stores a row: either a new row created at `now`, or an
    /// existing row that it resends to repair a replica. `latest_wall_ms` is the highest reading of the
    /// node's wall clock so far.
    pub(crate) fn record_sent(&mut self, row: &Row<'_>, node: usize, latest_wall_ms: u64, now: Micros) {
        let Some(key) = Key::index_of(row.key.key).filter(|_| !self.is_flush_tombstone(row)) else { return };
        let id = (row.cell, row.version);
        if self.keys[key].rows.contains_key(&id) {
            return self.check_received(row);
        }
        let name = || String::from_utf8_lossy(row.key.key);
        if row.version.node != node_id(node).0 {
            return self.record_violation(format!(
                "node {node} created a row of {} with another node's version: {row:?}",
                name()
            ));
        }
        let bound_ms = latest_wall_ms + SKEW_MS_MAX_DEFAULT + CLOCK_CEILING_LEAD_MS;
        if self.is_time_correct && row.version.hlc.millis() > bound_ms {
            return self.record_violation(format!(
                "node {node} created {row:?}, but its clock allows at most {bound_ms} ms"
            ));
        }
        if !self.reserved_versions.remove(&(key, row.version)) {
            self.check_new_version(node, key, row.version);
        }
        self.rows_created += 1;
        let rows = &mut self.keys[key];
        rows.rows.insert(id, journal_entry(row));
        // A patch is a row that changes several elements. Record each element as a separate row.
        if let (Cell::Patch, Body::Value(patch)) = (row.cell, row.body) {
            for PatchedElement { id, version, content } in
                Patch::decode(patch, row.version).expect("a sent patch is well-formed")
            {
                let (cell, body) = (Cell::Element { id }, content.map_or(Body::Tombstone, Body::Value));
                rows.rows.insert((cell, version), journal_entry(&Row { cell, version, body, ..*row }));
            }
        }
        if let Some(tag) = writer_tag(row) {
            let lowest_version = rows.versions_by_tag.get(&tag).copied();
            rows.versions_by_tag.insert(
                tag,
                lowest_version.map_or(row.version, |lowest_version| lowest_version.min(row.version)),
            );
            // GETEX copies the value of a sibling, including its marker, into a register row. That is not an
            // execution of the operation that wrote the sibling.
            let is_first_execution = lowest_version.is_none() && !rows.dots.contains_key(&tag);
            let is_late =
                self.timed_out_at.get(&tag).is_some_and(|ended_at| ended_at + LATE_WRITE_DELAY_MAX < now);
            if is_first_execution && is_late && self.is_time_correct {
                self.record_violation(format!(
                    "node {node} executed #{tag} long after its client timed out: {row:?}"
                ));
            }
        }
        let rows = &mut self.keys[key];
        if let Body::Siblings { set, .. } = row.body {
            let set = SiblingSet::decode(set).expect("a sent sibling set is well-formed");
            for sibling in set.siblings() {
                if let Some(tag) = last_marker_tag(sibling.value) {
                    rows.dots.entry(tag).or_insert(sibling.dot);
                }
                rows.sibling_hashes.entry(sibling.dot).or_insert(hash_of(sibling.value));
            }
            self.check_siblings(key, row);
        }
    }

    /// Records the version of a `FLUSHDB`.
    pub(crate) fn record_flushdb(&mut self, flush_version: Version) {
        self.flush_versions.insert(flush_version);
    }

    /// Whether `row` is a tombstone that results from a `FLUSHDB`.
    fn is_flush_tombstone(&self, row: &Row<'_>) -> bool {
        row.cell == Cell::Register
            && row.body == Body::Tombstone
            && self.flush_versions.contains(&row.version)
    }

    /// The dots of all siblings of a key, each indexed by the tag of the operation that wrote the sibling.
    pub(crate) fn dots(&self, key: usize) -> &BTreeMap<u64, Dot> {
        &self.keys[key].dots
    }

    /// The IDs and versions of a key's current and former elements, each indexed by the tag of the operation
    /// that added the element.
    pub(crate) fn element_ids(&self, key: usize) -> &BTreeMap<u64, (ElementId, Version)> {
        &self.keys[key].element_ids
    }

    /// Records the IDs of the elements in `row`, which a node is storing. The IDs are not recorded earlier,
    /// when the row is sent, because an element whose compare-and-set is rejected may get a different ID in
    /// the retry.
    pub(crate) fn record_stored(&mut self, row: &Row<'_>) {
        let (Some(key), Cell::Patch, Body::Value(patch)) = (Key::index_of(row.key.key), row.cell, row.body)
        else {
            return;
        };
        for PatchedElement { id: element_id, version, content } in
            Patch::decode(patch, row.version).unwrap_or_default()
        {
            let tag = content.and_then(last_marker_tag);
            self.keys[key].element_ids.extend(tag.map(|tag| (tag, (element_id, version))));
        }
    }

    /// Checks that a row that a replica receives is in the journal, with the same content. Two changes are
    /// allowed: the expiry sweeper turns an expired value into a tombstone, and a store omits the value of a
    /// register that has been copied into chunks.
    pub(crate) fn check_received(&mut self, row: &Row<'_>) {
        self.check_row(row, |rows| rows.is_rewritten_since(row.version));
    }

    /// Checks `row` against the journal. A register may lack its value only if `is_value_obsolete` holds.
    fn check_row(&mut self, row: &Row<'_>, is_value_obsolete: impl Fn(&KeyRows) -> bool) {
        let Some(key) = Key::index_of(row.key.key).filter(|_| !self.is_flush_tombstone(row)) else { return };
        let entry = self.keys[key].rows.get(&(row.cell, row.version));
        let is_swept = |entry: &JournalEntry| {
            matches!(row.body, Body::Tombstone)
                && entry.expiry_ms.is_some_and(|at| row.expiry == Some(UnixMillis(at)))
        };
        let is_in_chunks = |entry: &JournalEntry| {
            row.cell == Cell::Register
                && row.body.bytes().is_some_and(<[u8]>::is_empty)
                && row.expiry.map(|at| at.0) == entry.expiry_ms
                && is_value_obsolete(&self.keys[key])
        };
        if !entry.is_some_and(|entry| {
            entry.content_hash == content_hash(row) || is_swept(entry) || is_in_chunks(entry)
        }) {
            self.record_violation(format!(
                "found a row that no operation wrote: {row:?} of {}",
                String::from_utf8_lossy(row.key.key)
            ));
        }
        self.check_siblings(key, row);
    }

    /// Checks that each sibling in a row has the value that was written, unless the sibling has expired and
    /// the expiry sweeper has removed its value.
    fn check_siblings(&mut self, key: usize, row: &Row<'_>) {
        let Body::Siblings { set, .. } = row.body else { return };
        let set = SiblingSet::decode(set).expect("a sent sibling set is well-formed");
        let sibling_hashes = &self.keys[key].sibling_hashes;
        let is_known = |sibling: &Sibling<'_>| {
            sibling_hashes
                .get(&sibling.dot)
                .is_some_and(|hash| sibling.is_swept || *hash == hash_of(sibling.value))
        };
        if !set.siblings().iter().all(is_known) {
            self.record_violation(format!("found siblings that no operation wrote: {set:?} of {row:?}"));
        }
    }

    /// Records that `node` returned `record` to a client. The register may lack its value only if the same
    /// record shows that chunks have replaced it; otherwise the client has seen an empty string.
    pub(crate) fn record_returned(&mut self, key_ref: KeyRef<'_>, record: &Record, node: usize) {
        let Some(key) = Key::index_of(key_ref.key) else { return };
        record.rows(key_ref).for_each(|row| self.check_row(&row, |_| has_obsolete_value(&row, record)));
        let greatest_version = self.known_versions.entry((node, key)).or_default();
        *greatest_version = record.newest_version().max(*greatest_version);
    }

    /// Records the acknowledgment of a write to which `node` assigned `version`.
    pub(crate) fn record_acknowledged(&mut self, node: usize, key: usize, version: Version) {
        if version.node == node_id(node).0 {
            let acknowledged = self.acknowledged.entry((node, key)).or_default();
            *acknowledged = version.max(*acknowledged);
        }
    }

    /// Records that a node has stopped. After a restart, its new versions must still exceed those that it has
    /// assigned to acknowledged writes. They need not exceed the versions that it only returned to clients,
    /// because those rows may not be in its own store.
    pub(crate) fn record_stop(&mut self, node: usize) {
        self.known_versions.retain(|(entry_node, _), _| *entry_node != node);
        self.known_versions
            .extend(self.acknowledged.iter().filter(|((entry_node, _), _)| *entry_node == node));
    }

    /// Records that a node has lost its unsynced data, which may include its clock ceiling (the persisted
    /// upper bound of its clock). The node's new versions then need not exceed its earlier ones.
    pub(crate) fn record_clock_ceiling_loss(&mut self, node: usize) {
        self.known_versions.retain(|(entry_node, _), _| *entry_node != node);
        self.acknowledged.retain(|(entry_node, _), _| *entry_node != node);
    }

    /// Records that a node uses the wrong time because of a clock fault that no node could detect.
    pub(crate) fn record_clock_error(&mut self) {
        self.is_time_correct = false;
    }

    /// The version of the row that an operation wrote, if it wrote a value.
    pub(crate) fn version_of(&self, key: usize, tag: u64) -> Option<Version> {
        self.keys[key].versions_by_tag.get(&tag).copied()
    }

    /// The expiry time of the key's register row with the given `version`, in Unix milliseconds.
    pub(crate) fn expiry_ms(&self, key: usize, version: Version) -> Option<u64> {
        self.keys[key].rows.get(&(Cell::Register, version))?.expiry_ms
    }

    /// Whether tombstone GC may have removed the key's row with the given `version`. That is the case if this
    /// row or a later one counts as a deletion of the key, and has a timestamp at or below `gc_watermark`.
    /// Three kinds of rows count as deletions: tombstones, values that expired at or before the watermark,
    /// and sibling rows (because a sibling row may record a deletion).
    pub(crate) fn is_purgeable(&self, key: usize, version: Version, gc_watermark: Hlc) -> bool {
        let is_deletion = |entry: &JournalEntry| {
            entry.is_tombstone
                || entry.is_sibling_row
                || entry.expiry_ms.is_some_and(|at| at <= gc_watermark.millis())
        };
        let rows = self.keys[key].rows.iter();
        let mut later_rows = rows.filter(|((_, at), _)| *at >= version && at.hlc <= gc_watermark);
        version.hlc <= gc_watermark && later_rows.any(|(_, entry)| is_deletion(entry))
    }

    /// The number of rows created.
    pub(crate) fn rows_created(&self) -> u64 {
        self.rows_created
    }

    /// Records an invariant violation. Only the first one is kept.
    pub(crate) fn record_violation(&mut self, message: String) {
        self.violation.get_or_insert(message);
    }

    /// Removes and returns the first violation that was recorded, if any.
    pub(crate) fn take_violation(&mut self) -> Option<String> {
        self.violation.take()
    }
}

fn journal_entry(row: &Row<'_>) -> JournalEntry {
    JournalEntry {
        content_hash: content_hash(row),
        expiry_ms: row.expiry.map(|at| at.0),
        is_tombstone: row.body == Body::Tombstone,
        is_sibling_row: matches!(row.cell, Cell::Siblings { .. }),
    }
}

fn content_hash(row: &Row<'_>) -> u64 {
    let expiry = row.expiry.map_or(0, |at| at.0 + 1);
    match row.body {
        Body::Tombstone => mix(1),
        Body::Value(value) | Body::ValueWithEncoding(_, value) => mix(expiry ^ 2) ^ hash_of(value),
        // Hash everything except the siblings' values, because the expiry sweeper may remove any of those
        // values from the row.
        Body::Siblings { base, set } => {
            let set = SiblingSet::decode(set).expect("a sent sibling set is well-formed");
            let version_vector_dots = set.version_vector().iter().map(|dot| (dot, 0));
            let sibling_dots = set
                .siblings()
                .iter()
                .map(|sibling| (sibling.dot, 1 + sibling.expiry.map_or(0, |at| at.0 + 1)));
            version_vector_dots
                .chain(sibling_dots)
                .fold(mix(4 ^ base.hlc.0) ^ base.node, |hash, (dot, detail)| {
                    mix(mix(mix(hash ^ dot.actor) ^ dot.timestamp) ^ detail)
                })
        }
        Body::Counter { base, sum } => mix(mix(mix(3 ^ base.hlc.0) ^ base.node) ^ sum as u64),
    }
}

fn hash_of(value: &[u8]) -> u64 {
    murmur3_128(value) as u64
}

/// The marker that operation `tag` writes into a value.
pub(crate) fn marker(tag: u64) -> String {
    format!("#{tag};")
}

/// The tag of the operation that wrote `row`, or `None` if the row contains no marker.
fn writer_tag(row: &Row<'_>) -> Option<u64> {
    match (row.cell, row.body) {
        // A patch is a row that changes several elements, such as the chunks of a long string. Its encoding
        // cannot be searched directly: the header of each element may contain any byte, and a marker may be
        // split between two chunks. So search only the concatenated contents of the elements, in the order
        // of their IDs: the patch that first divides a string into chunks lists the changed chunks first.
        (Cell::Patch, Body::Value(patch)) => {
            let mut elements = Patch::decode(patch, row.version)?;
            elements.retain(|element| element.id.kind != ElementKind::Metadata);
            elements.sort_by_key(|element| element.id);
            let contents: Vec<&[u8]> =
                elements.iter().filter_map(|element| element.content?.get(1..)).collect();
            last_marker_tag(&contents.concat())
        }
        (_, Body::Value(value) | Body::ValueWithEncoding(_, value)) => last_marker_tag(value),
        _ => None,
    }
}

/// The tag in the last marker of `value`.
pub(crate) fn last_marker_tag(value: &[u8]) -> Option<u64> {
    let start = value.iter().rposition(|&byte| byte == b'#')? + 1;
    let end = start + value[start..].iter().position(|&byte| byte == b';')?;
    parse_tag(&value[start..end])
}

/// The tags of all markers in `value`, in order.
pub(crate) fn marker_tags(value: &[u8]) -> Vec<u64> {
    value.split(|&byte| byte == b'#').skip(1).filter_map(parse_tag).collect()
}

/// Parses the decimal number that precedes the first `;` of `text`, or that is all of `text`.
fn parse_tag(text: &[u8]) -> Option<u64> {
    let mut digits = text.iter().take_while(|&&byte| byte != b';').map(|&byte| char::from(byte).to_digit(10));
    let first = u64::from(digits.next()??);
    digits.try_fold(first, |tag, digit| tag.checked_mul(10)?.checked_add(digit?.into()))
}

#[cfg(test)]
mod tests {
    use gyre_storage::RecordBuilder;

    use super::*;
    use crate::checkers::chunks::value_version;
    use crate::plan::SimulationOptions;

    #[test]
    fn only_markers_with_a_decimal_tag_are_found() {
        assert_eq!(marker_tags(b"1;#20;x#;#3x;#\xff;#99999999999999999999;#20;#4"), [20, 20, 4]);
        assert_eq!(last_marker_tag(b"#1;#23;x"), Some(23));
        assert_eq!(last_marker_tag(b"#1;#23"), None);
    }

    #[test]
    fn a_register_without_its_value_may_be_returned_only_with_the_chunks_that_replaced_it() {
        let plan = RunPlan::new(0, SimulationOptions::default());
        let (mut journal, key) = (Journal::new(&plan), plan.keys[0].key_ref());
        let mut patch = Patch::default();
        patch.put(ElementId::REWRITTEN, b"", b"");
        patch.put(gyre_storage::ChunkGeneration::default().chunk(0), b"", b"ab");
        let patch = patch.into_bytes();
        let row = |cell, time_ms, value| {
            let version = Version { hlc: Hlc::from_millis(time_ms), node: node_id(0).0 };
            Row { key, cell, version, expiry: None, body: Body::Value(value) }
        };
        let chunks = row(Cell::Patch, 2, &patch);
        journal.record_sent(&row(Cell::Register, 1, b"a"), 0, 2, 0);
        journal.record_sent(&chunks, 0, 2, 0);

        let mut record = RecordBuilder::default();
        record.add(&row(Cell::Register, 1, b""));
        journal.record_returned(key, &record.build(), 0);
        assert!(journal.take_violation().is_some());
        record.add(&chunks);
        journal.record_returned(key, &record.build(), 0);
        assert_eq!(journal.take_violation(), None);
        assert_eq!(value_version(&record.build()), chunks.version);
    }

    #[test]
    fn tags_are_parsed_from_the_markers_in_a_value() {
        let value = format!("{}{}{}...", marker(4), marker(19), marker(7)).into_bytes();
        assert_eq!(last_marker_tag(&value), Some(7));
        assert_eq!(marker_tags(&value), [4, 19, 7]);
        assert_eq!((last_marker_tag(b"12"), marker_tags(b"12").len()), (None, 0));
    }
}
