//! The *working copy* of a paged collection: its last checkpoint, with the later commits applied in memory.

use std::collections::VecDeque;
use std::sync::Arc;

use super::demand::Applied;
use super::inbox::Delivery;
use super::layout::{Sequence, corrupt, log_key, sequence_of, spill_key};
use super::sort::{RowBuffer, delete_spilled, read_spilled};
use crate::elements::{
    ElementId, Elements, PageSource, read_element_row, with_cached_pages, with_page_reads,
};
use crate::engine::{Advance, Engine, WriteBatch};
use crate::error::StorageError;
use crate::family::Family;
use crate::key::KeyRef;
use crate::read::IncludeStrings;
use crate::read::large::{ElementAction, LargeKeyReader};
use crate::record::Record;
use crate::version::Version;
use crate::wire::{Malformed, Reader};

/// The amount of the log that is read at a time.
const LOG_READ_BYTES: usize = 256 << 10;

/// The number of unapplied commits beyond which further ones are read from the log later.
const PENDING_COMMITS_MAX: usize = 16;

/// A *step* ends once it has applied this many rows, or has made this many bytes of nodes resident.
const STEP_ROWS_MAX: usize = 1_024;
const STEP_BYTES_MAX: usize = 1 << 20;

/// What a build of the trees reads next.
#[derive(Clone, Debug, PartialEq, Eq)]
enum BuildPosition {
    /// The key's rows, from this element on.
    Rows(ElementId),
    /// The [spilled](super::sort) members, from the block with this key on.
    Spilled(Vec<u8>),
    /// Nothing: the spilled members only have to be deleted.
    End,
}

/// Where pending rows come from, which determines how they are applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Origin {
    Log(Sequence),
    /// The key's rows, which were few enough to be read at once.
    AllRows,
    /// A part of the key's rows. The members of a sorted set have also been spilled.
    SomeRows,
    Spilled,
}

/// Encoded element rows that have not all been applied.
#[derive(Debug)]
struct PendingRows {
    origin: Origin,
    bytes: Vec<u8>,
    applied_bytes: usize,
}

#[derive(Debug)]
pub(super) struct WorkingCopy {
    /// The rows other than elements.
    head: Record,
    /// Whether `head` lacks the value of a long string.
    lacks_long_string: bool,
    /// Whether `head` must be read from disk before any more rows are applied.
    is_head_stale: bool,
    pub(super) elements: Elements,
    /// Set while the trees are being built from the rows. The log is read afterward.
    build: Option<BuildPosition>,
    /// The first entry of the log that has yet to be read.
    unread_log: Option<Sequence>,
    pending: VecDeque<PendingRows>,
    /// Commits below this number may have been seen in part on disk. The copy is not readable until all of them
    /// have been delivered.
    pub(super) barrier: Sequence,
    /// Whether `elements` has changed since the last checkpoint began.
    pub(super) is_modified: bool,
    /// Whether a checkpoint has begun and has not succeeded.
    pub(super) is_checkpoint_pending: bool,
}

impl WorkingCopy {
    /// A copy that continues from a complete checkpoint, or that is built from the rows if there is none.
    pub(super) fn new(checkpoint: Option<(Elements, Sequence)>) -> WorkingCopy {
        let build = checkpoint.is_none().then_some(BuildPosition::Rows(ElementId::FIRST));
        let (elements, unread_log) = checkpoint.unzip();
        WorkingCopy {
            head: Record::ABSENT,
            lacks_long_string: false,
            is_head_stale: true,
            elements: elements.unwrap_or_default(),
            build,
            unread_log,
            pending: VecDeque::new(),
            barrier: 0,
            is_modified: false,
            is_checkpoint_pending: false,
        }
    }

    /// Whether the trees are being built from the rows, which takes time proportional to their number.
    pub(super) fn is_building(&self) -> bool {
        self.build.is_some()
    }

    /// Whether the next step must [read](WorkingCopy::read) from disk.
    pub(super) fn needs_disk_read(&self) -> bool {
        self.is_head_stale || self.pending.is_empty() && self.has_unread_rows()
    }

    fn has_unread_rows(&self) -> bool {
        self.build.is_some() || self.unread_log.is_some()
    }

    /// Whether all delivered commits have been applied.
    pub(super) fn is_current(&self) -> bool {
        self.pending.is_empty() && !self.needs_disk_read()
    }

    /// Whether [`WorkingCopy::record`] lacks the value of a long string.
    pub(super) fn omits_long_string(&self) -> bool {
        self.lacks_long_string && !self.elements.is_rewritten()
    }

    /// The first log entry that has been delivered or read, but not applied.
    pub(super) fn first_unapplied(&self) -> Option<Sequence> {
        let sequence_of =
            |rows: &PendingRows| if let Origin::Log(sequence) = rows.origin { Some(sequence) } else { None };
        self.pending.iter().filter_map(sequence_of).chain(self.unread_log).min()
    }

    /// An estimate of the memory that the copy takes.
    pub(super) fn bytes(&self) -> usize {
        size_of::<WorkingCopy>() + self.head.bytes() + self.elements.resident_bytes()
    }

    pub(super) fn record(&self) -> Record {
        self.head.clone().with_elements(self.elements.clone())
    }

    /// Takes over the finished commits. Rows up to `flush_version` count as deleted.
    pub(super) fn receive(&mut self, delivery: Delivery, flush_version: Version) {
        if let Some(first) = delivery.first_unbuffered {
            self.require_log_from(first);
            self.is_head_stale = true;
        }
        // While the copy is behind, new commits wait in the log instead of in memory.
        let is_behind = self.has_unread_rows() || self.pending.len() > PENDING_COMMITS_MAX;
        for commit in delivery.commits {
            self.lacks_long_string &= commit.head.base() <= self.head.base();
            self.head = self.head.merge(&commit.head);
            if is_behind {
                self.require_log_from(commit.sequence);
            } else if !commit.elements.is_empty() {
                self.push_pending(Origin::Log(commit.sequence), commit.elements);
            }
        }
        self.raise_base(flush_version);
    }

    fn require_log_from(&mut self, sequence: Sequence) {
        self.unread_log = Some(self.unread_log.map_or(sequence, |first| first.min(sequence)));
    }

    fn push_pending(&mut self, origin: Origin, bytes: Vec<u8>) {
        self.pending.push_back(PendingRows { origin, bytes, applied_bytes: 0 });
    }

    /// Drops the elements that the register or `flush_version` supersedes.
    fn raise_base(&mut self, flush_version: Version) {
        let (base, row_count) = (self.head.base().max(flush_version), self.elements.row_count());
        if self.elements.is_split_by(base)
            || self.is_building() && row_count > 0 && !self.elements.is_newer_than(base)
        {
            // Filtering the trees would load all of them into memory. This is rare, because it takes a deletion that
            // arrives after a newer write. All finished commits are in the rows, so none needs to be replayed.
            (self.elements, self.build) = (Elements::default(), Some(BuildPosition::Rows(ElementId::FIRST)));
            self.unread_log = None;
            self.pending.clear();
        }
        self.elements.raise_base(base);
        self.is_modified |= self.elements.row_count() != row_count;
    }

    /// Reads the next part of the rows or of the log of the collection `id`. A part of the rows has about
    /// `build_bytes` bytes.
    pub(super) fn read(
        &mut self,
        (engine, write): (&dyn Engine, WriteBatch<'_>),
        (id, key): (u64, KeyRef<'_>),
        flush_version: Version,
        build_bytes: usize,
    ) -> Result<(), StorageError> {
        match (self.build.clone(), self.unread_log) {
            _ if !self.pending.is_empty() => {}
            (Some(BuildPosition::Rows(first_id)), _) => {
                if first_id == ElementId::FIRST {
                    // An earlier build may have been abandoned.
                    delete_spilled(engine, write, id)?;
                }
                let reader = LargeKeyReader::open(engine, key, flush_version)?;
                let (mut rows, next_id) = read_rows(&reader, first_id, build_bytes)?;
                let is_whole = first_id == ElementId::FIRST && next_id.is_none();
                if !is_whole {
                    rows.spill(write, id, first_id)?;
                }
                self.push_pending(
                    if is_whole { Origin::AllRows } else { Origin::SomeRows },
                    rows.into_rows(),
                );
                self.build = Some(
                    next_id.map_or_else(|| BuildPosition::Spilled(spill_key(id, &[])), BuildPosition::Rows),
                );
            }
            (Some(BuildPosition::Spilled(start)), _) => {
                let mut rows = Vec::new();
                let next = read_spilled(engine, (id, &start), LOG_READ_BYTES, &mut rows)?;
                self.push_pending(Origin::Spilled, rows);
                self.build = Some(next.map_or(BuildPosition::End, BuildPosition::Spilled));
            }
            (Some(BuildPosition::End), _) => {
                self.elements.is_score_index_complete().then_some(()).ok_or_else(|| corrupt(Malformed))?;
                delete_spilled(engine, write, id)?;
                self.build = None;
            }
            (None, Some(first)) => self.unread_log = self.read_log(engine, id, first)?,
            (None, None) => {}
        }
        // Read the register last, so that a deletion is known before the elements that were written after it.
        let head = LargeKeyReader::open(engine, key, Version::ZERO)?.read_head(IncludeStrings::Short)?;
        (self.lacks_long_string, self.is_head_stale) = (head.is_long_string_omitted(), false);
        self.head = head.into_record().with_collection(None);
        self.raise_base(flush_version);
        Ok(())
    }

    /// Returns the entry at which to continue, or `None` at the end of the log.
    fn read_log(
        &mut self,
        engine: &dyn Engine,
        id: u64,
        first: Sequence,
    ) -> Result<Option<Sequence>, StorageError> {
        let (mut read_bytes, mut next) = (0, None);
        engine.walk_range(
            Family::Pages,
            &log_key(id, first),
            Some(&log_key(id, Sequence::MAX)),
            &mut |key, value| {
                let sequence = sequence_of(key)?;
                if read_bytes >= LOG_READ_BYTES {
                    next = Some(sequence);
                    return Ok(Advance::Stop);
                }
                read_bytes += value.len();
                self.push_pending(Origin::Log(sequence), value.to_vec());
                Ok(Advance::Next)
            },
        )?;
        Ok(next)
    }

    /// Applies one step's worth of pending rows. Unless `may_block`, stops at the first row that needs a page from
    /// disk. After an error, the copy must be discarded.
    pub(super) fn apply(
        &mut self,
        source: &Arc<dyn PageSource>,
        may_block: bool,
    ) -> Result<Applied, StorageError> {
        let (resident_bytes, mut applied) = (self.elements.resident_bytes(), Applied::default());
        let resident_bytes_max = resident_bytes + STEP_BYTES_MAX;
        for _ in 0..STEP_ROWS_MAX {
            self.elements.attach(source);
            if self.is_head_stale
                || self.is_building() && !may_block
                || self.elements.resident_bytes() > resident_bytes_max
            {
                break;
            }
            while self.pending.pop_front_if(|rows| rows.applied_bytes == rows.bytes.len()).is_some() {}
            let Some(rows) = self.pending.front_mut() else { break };
            let reader = &mut Reader::new(rows.bytes.get(rows.applied_bytes..).unwrap_or_default());
            let (id, version, content) = read_element_row(reader).map_err(corrupt)?;
            let elements = &mut self.elements;
            // A `put` cannot be abandoned halfway, so the pages are probed first.
            if !may_block && with_cached_pages(|| elements.touch_pages(id, version, content)).is_none() {
                break;
            }
            let put = match rows.origin {
                Origin::Log(_) | Origin::AllRows => Elements::put,
                Origin::SomeRows => Elements::put_unindexed,
                Origin::Spilled => Elements::index_member,
            };
            self.is_modified |= with_page_reads(|| put(elements, id, version, content))?;
            applied.rows += 1;
            applied.row_bytes += content.map_or(0, <[u8]>::len);
            rows.applied_bytes = rows.bytes.len() - reader.take_remaining().len();
        }
        self.pending.pop_front_if(|rows| rows.applied_bytes == rows.bytes.len());
        Ok(Applied { node_bytes: self.elements.resident_bytes().saturating_sub(resident_bytes), ..applied })
    }
}

/// Reads about `bytes_max` of the rows from `first_id` on. Also returns the element at which to continue, or `None` at
/// the end of the rows.
fn read_rows(
    reader: &LargeKeyReader<'_>,
    first_id: ElementId,
    bytes_max: usize,
) -> Result<(RowBuffer, Option<ElementId>), StorageError> {
    let (mut rows, mut next) = (RowBuffer::default(), None);
    let rest = reader.scan(IncludeStrings::None, first_id, |id, version, content| {
        if rows.bytes() > bytes_max {
            next = Some(id);
            return ElementAction::Stop;
        }
        rows.push(id, version, content);
        ElementAction::Skip
    })?;
    for (id, version, content) in rest.into_record().elements().into_iter().flat_map(Elements::rows) {
        rows.push(id, version, content);
    }
    Ok((rows, next))
}
