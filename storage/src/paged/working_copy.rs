//! The *working copy* of a paged collection: its last checkpoint, with the later commits applied in memory.

use std::collections::VecDeque;
use std::sync::Arc;

use super::demand::Applied;
use super::inbox::Delivery;
use super::layout::{Sequence, corrupt, log_key, sequence_of};
use crate::elements::{
    Element, ElementId, ElementKind, Elements, PageSource, Sorter, put_element_row, read_element_row,
    with_cached_pages, with_page_reads,
};
use crate::engine::{Advance, Engine};
use crate::error::StorageError;
use crate::family::Family;
use crate::key::KeyRef;
use crate::read::IncludeStrings;
use crate::read::large::{ElementAction, LargeKeyReader};
use crate::record::Record;
use crate::spill::SpillSpace;
use crate::version::Version;
use crate::wire::{Malformed, Reader};

/// The amount of the log, or of the rows, that is read at a time.
const LOG_READ_BYTES: usize = 256 << 10;

/// The number of unapplied commits beyond which further ones are read from the log later.
const PENDING_COMMITS_MAX: usize = 16;

/// A *step* ends once it has applied this many rows, or has made this many bytes of nodes resident.
const STEP_ROWS_MAX: usize = 1_024;
const STEP_BYTES_MAX: usize = 1 << 20;

/// Rows are *scattered* if each one makes at least this many bytes of nodes resident, besides its own.
const SCATTERED_BYTES_MIN: usize = 1 << 10;
/// Applying one scattered row to trees that do not fit in memory takes longer than building trees of this many rows.
const BUILT_ROWS_PER_SCATTERED_ROW: usize = 8;

/// What a build of the trees reads next.
///
/// The rows arrive in the order of their IDs. Inserting the members of a sorted set into the score index in that order
/// would rewrite one page for each, so they are sorted by score and inserted last.
enum BuildPosition {
    Start,
    /// The key's rows, from this element on.
    Rows(ElementId, Sorter),
    SortedMembers(Box<dyn Iterator<Item = Element> + Send>),
}

/// Where pending rows come from, which determines how they are applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Origin {
    Log(Sequence),
    /// The key's rows, which were few enough to be read at once.
    AllRows,
    /// A part of the key's rows. The members of a sorted set are also being sorted.
    SomeRows,
    SortedMembers,
}

/// Encoded element rows that have not all been applied.
#[derive(Debug)]
struct PendingRows {
    origin: Origin,
    bytes: Vec<u8>,
    applied_bytes: usize,
}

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
    /// An estimate of the number of logged rows that have yet to be applied.
    backlog_rows: usize,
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
        let build = checkpoint.is_none().then_some(BuildPosition::Start);
        let (elements, unread_log) = checkpoint.unzip();
        WorkingCopy {
            head: Record::ABSENT,
            lacks_long_string: false,
            is_head_stale: true,
            elements: elements.unwrap_or_default(),
            build,
            unread_log,
            backlog_rows: 0,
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
        self.backlog_rows += delivery.unbuffered_rows;
        if let Some(first) = delivery.first_unbuffered {
            self.require_log_from(first);
            self.is_head_stale = true;
        }
        // While the copy is behind, new commits wait in the log instead of in memory.
        let is_behind = self.has_unread_rows() || self.pending.len() > PENDING_COMMITS_MAX;
        for commit in delivery.commits {
            self.lacks_long_string &= commit.head.base() <= self.head.base();
            self.head = self.head.merge(&commit.head);
            self.backlog_rows += commit.element_count;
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
            // arrives after a newer write.
            self.begin_rebuild();
        }
        self.elements.raise_base(base);
        self.is_modified |= self.elements.row_count() != row_count;
    }

    /// Starts over from the rows. All finished commits are in the rows, so none needs to be replayed.
    fn begin_rebuild(&mut self) {
        (self.elements, self.build) = (Elements::default(), Some(BuildPosition::Start));
        (self.unread_log, self.backlog_rows, self.is_modified) = (None, 0, true);
        self.pending.clear();
    }

    /// Rebuilds the trees if that is faster than applying the rest of the log, as after the removal of most members
    /// of a sorted set. `last_step` shows what a logged row costs.
    pub(super) fn rebuild_if_faster(&mut self, last_step: Applied, resident_bytes_max: usize) {
        let rows_min = self.elements.row_count() / BUILT_ROWS_PER_SCATTERED_ROW;
        if self.backlog_rows > rows_min.max(2 * self.elements.inline_removals_max())
            && self.elements.bytes() > resident_bytes_max
            && last_step.node_bytes > 2 * last_step.row_bytes + last_step.rows * SCATTERED_BYTES_MIN
        {
            self.begin_rebuild();
            // Reading the register again restores the base of the elements.
            self.is_head_stale = true;
        }
    }

    /// Reads the next part of the rows or of the log of the collection `id`.  After an error, the copy must be
    /// discarded.
    pub(super) fn read(
        &mut self,
        engine: &dyn Engine,
        space: &SpillSpace,
        (id, key): (u64, KeyRef<'_>),
        flush_version: Version,
    ) -> Result<(), StorageError> {
        if self.pending.is_empty() {
            let open = || LargeKeyReader::open(engine, key, flush_version);
            match (self.build.take(), self.unread_log) {
                (Some(BuildPosition::Start), _) => {
                    self.read_rows(&open()?, ElementId::FIRST, Sorter::by_score(space), space)?;
                }
                (Some(BuildPosition::Rows(first_id, sorter)), _) => {
                    self.read_rows(&open()?, first_id, sorter, space)?;
                }
                (Some(BuildPosition::SortedMembers(members)), _) => self.read_sorted_members(members)?,
                (None, Some(first)) => self.unread_log = self.read_log(engine, id, first)?,
                (None, None) => {}
            }
        }
        // Read the register last, so that a deletion is known before the elements that were written after it.
        let head = LargeKeyReader::open(engine, key, Version::ZERO)?.read_head(IncludeStrings::Short)?;
        (self.lacks_long_string, self.is_head_stale) = (head.is_long_string_omitted(), false);
        self.head = head.into_record().with_collection(None);
        self.raise_base(flush_version);
        Ok(())
    }

    /// Reads the rows from `first_id` on that fit in a buffer, and passes the members of a sorted set to `sorter`.
    fn read_rows(
        &mut self,
        reader: &LargeKeyReader<'_>,
        first_id: ElementId,
        mut sorter: Sorter,
        space: &SpillSpace,
    ) -> Result<(), StorageError> {
        let (mut rows, mut next_id) = (Vec::new(), None);
        let rest = reader.scan(IncludeStrings::None, first_id, |id, version, content| {
            if rows.len() > space.buffer_bytes().min(LOG_READ_BYTES) {
                next_id = Some(id);
                return ElementAction::Stop;
            }
            put_element_row(&mut rows, id, version, content);
            ElementAction::Skip
        })?;
        for (id, version, content) in rest.into_record().elements().into_iter().flat_map(Elements::rows) {
            put_element_row(&mut rows, id, version, content);
        }
        let is_whole = first_id == ElementId::FIRST && next_id.is_none();
        let unindexed_rows =
            Reader::new(if is_whole { &[] } else { &rows }).until_end(read_element_row).map_err(corrupt)?;
        let members = unindexed_rows.into_iter().filter(|(id, ..)| id.kind == ElementKind::SortedSet);
        self.build = Some(with_page_reads(|| {
            members
                .filter_map(|(id, version, content)| Element::from_row(id, version, content?))
                .for_each(|member| sorter.push(member));
            match next_id {
                Some(next_id) => BuildPosition::Rows(next_id, sorter),
                None => BuildPosition::SortedMembers(Box::new(sorter.sort([]))),
            }
        })?);
        self.push_pending(if is_whole { Origin::AllRows } else { Origin::SomeRows }, rows);
        Ok(())
    }

    /// Reads some of `members`, or ends the build if none remain.
    fn read_sorted_members(
        &mut self,
        mut members: Box<dyn Iterator<Item = Element> + Send>,
    ) -> Result<(), StorageError> {
        let mut rows = Vec::new();
        with_page_reads(|| {
            while rows.len() < LOG_READ_BYTES
                && let Some(member) = members.next()
            {
                put_element_row(&mut rows, member.id, member.version, Some(&member.content));
            }
        })?;
        if rows.is_empty() {
            return self.elements.is_score_index_complete().then_some(()).ok_or_else(|| corrupt(Malformed));
        }
        self.push_pending(Origin::SortedMembers, rows);
        self.build = Some(BuildPosition::SortedMembers(members));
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
                Origin::SortedMembers => Elements::index_member,
            };
            self.is_modified |= with_page_reads(|| put(elements, id, version, content))?;
            self.backlog_rows =
                self.backlog_rows.saturating_sub(matches!(rows.origin, Origin::Log(_)).into());
            applied.rows += 1;
            applied.row_bytes += content.map_or(0, <[u8]>::len);
            rows.applied_bytes = rows.bytes.len() - reader.take_remaining().len();
        }
        self.pending.pop_front_if(|rows| rows.applied_bytes == rows.bytes.len());
        if self.is_current() {
            self.backlog_rows = 0;
        }
        Ok(Applied { node_bytes: self.elements.resident_bytes().saturating_sub(resident_bytes), ..applied })
    }
}
