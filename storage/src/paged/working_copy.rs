//! The *working copy* of a paged collection: its last checkpoint, with the later commits applied in memory.

use std::collections::VecDeque;
use std::sync::Arc;

use super::inbox::Delivery;
use super::layout::{Sequence, corrupt, log_key, sequence_of};
use crate::elements::{
    ElementId, ElementKind, Elements, PageSource, put_element_row, read_element_row, with_cached_pages,
    with_page_reads,
};
use crate::engine::{Advance, Engine};
use crate::error::StorageError;
use crate::family::Family;
use crate::key::KeyRef;
use crate::read::IncludeStrings;
use crate::read::large::{ElementAction, LargeKeyReader};
use crate::record::Record;
use crate::version::Version;
use crate::wire::Reader;

/// The amount of the log that is read at a time.
const LOG_READ_BYTES: usize = 256 << 10;

/// The number of unapplied commits beyond which further ones are read from the log later.
const PENDING_COMMITS_MAX: usize = 16;

/// A *step* ends once it has applied this many rows, or has made this many bytes of nodes resident.
const STEP_ROWS_MAX: usize = 1_024;
const STEP_BYTES_MAX: usize = 1 << 20;

/// The rows on disk that the working copy still has to read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Unread {
    Nothing,
    /// The log from this entry on, and the rows other than elements.
    Log(Sequence),
    /// The key's rows from this element on, because the trees are being built. Afterward, the log from the given
    /// entry on.
    Rows(ElementId, Option<Sequence>),
}

/// Encoded element rows that have not all been applied.
#[derive(Debug)]
struct PendingRows {
    /// The log entry that holds the rows; `None` if they were read from the key's rows.
    sequence: Option<Sequence>,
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
    unread: Unread,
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
        let (elements, unread) = match checkpoint {
            Some((elements, log_start)) => (elements, Unread::Log(log_start)),
            None => (Elements::default(), Unread::Rows(ElementId::FIRST, None)),
        };
        WorkingCopy {
            head: Record::ABSENT,
            lacks_long_string: false,
            is_head_stale: true,
            elements,
            unread,
            pending: VecDeque::new(),
            barrier: 0,
            is_modified: false,
            is_checkpoint_pending: false,
        }
    }

    /// Whether the trees are being built from the rows, which takes time proportional to their number.
    pub(super) fn is_building(&self) -> bool {
        matches!(self.unread, Unread::Rows(..)) || self.pending.iter().any(|rows| rows.sequence.is_none())
    }

    /// Whether the next step must [read](WorkingCopy::read) from disk.
    pub(super) fn needs_disk_read(&self) -> bool {
        self.is_head_stale || self.pending.is_empty() && self.unread != Unread::Nothing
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
        let unread = match self.unread {
            Unread::Nothing => None,
            Unread::Log(sequence) => Some(sequence),
            Unread::Rows(_, sequence) => sequence,
        };
        self.pending.iter().filter_map(|rows| rows.sequence).chain(unread).min()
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
        let is_behind = self.unread != Unread::Nothing || self.pending.len() > PENDING_COMMITS_MAX;
        for commit in delivery.commits {
            self.lacks_long_string &= commit.head.base() <= self.head.base();
            self.head = self.head.merge(&commit.head);
            if is_behind {
                self.require_log_from(commit.sequence);
            } else if !commit.elements.is_empty() {
                let sequence = Some(commit.sequence);
                self.pending.push_back(PendingRows { sequence, bytes: commit.elements, applied_bytes: 0 });
            }
        }
        self.raise_base(flush_version);
    }

    fn require_log_from(&mut self, sequence: Sequence) {
        self.unread = match self.unread {
            Unread::Nothing => Unread::Log(sequence),
            Unread::Log(first) => Unread::Log(first.min(sequence)),
            Unread::Rows(id, first) => {
                Unread::Rows(id, Some(first.map_or(sequence, |first| first.min(sequence))))
            }
        };
    }

    /// Drops the elements that the register or `flush_version` supersedes.
    fn raise_base(&mut self, flush_version: Version) {
        let (base, row_count) = (self.head.base().max(flush_version), self.elements.row_count());
        if self.elements.is_split_by(base) {
            // Filtering the trees would load all of them into memory. This is rare, because it takes a deletion that
            // arrives after a newer write. All finished commits are in the rows, so none needs to be replayed.
            (self.elements, self.unread) = (Elements::default(), Unread::Rows(ElementId::FIRST, None));
            self.pending.clear();
        }
        self.elements.raise_base(base);
        self.is_modified |= self.elements.row_count() != row_count;
    }

    /// Reads the next part of the rows or of the log of the collection `id`. A part of the rows has about
    /// `build_bytes` bytes.
    pub(super) fn read(
        &mut self,
        engine: &dyn Engine,
        (id, key): (u64, KeyRef<'_>),
        flush_version: Version,
        build_bytes: usize,
    ) -> Result<(), StorageError> {
        match self.unread {
            _ if !self.pending.is_empty() => {}
            Unread::Nothing => {}
            Unread::Log(first) => {
                self.unread = self.read_log(engine, id, first)?.map_or(Unread::Nothing, Unread::Log)
            }
            Unread::Rows(first_id, log_start) => {
                let reader = LargeKeyReader::open(engine, key, flush_version)?;
                self.unread = match self.read_rows(&reader, first_id, build_bytes)? {
                    Some(next_id) => Unread::Rows(next_id, log_start),
                    None => log_start.map_or(Unread::Nothing, Unread::Log),
                };
            }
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
                let sequence = Some(sequence_of(key)?);
                if read_bytes >= LOG_READ_BYTES {
                    next = sequence;
                    return Ok(Advance::Stop);
                }
                read_bytes += value.len();
                self.pending.push_back(PendingRows { sequence, bytes: value.to_vec(), applied_bytes: 0 });
                Ok(Advance::Next)
            },
        )?;
        Ok(next)
    }

    /// Returns the element at which to continue, or `None` at the end of the rows.
    fn read_rows(
        &mut self,
        reader: &LargeKeyReader<'_>,
        first_id: ElementId,
        bytes_max: usize,
    ) -> Result<Option<ElementId>, StorageError> {
        let (mut unsorted, mut ranges, mut next) = (Vec::new(), Vec::new(), None);
        let rest = reader.scan(IncludeStrings::None, first_id, |id, version, content| {
            if unsorted.len() > bytes_max {
                next = Some(id);
                return ElementAction::Stop;
            }
            let start = unsorted.len();
            put_element_row(&mut unsorted, id, version, content);
            let score =
                content.filter(|_| id.kind == ElementKind::SortedSet).and_then(<[u8]>::last_chunk::<8>);
            ranges.push((score.copied(), start..unsorted.len()));
            ElementAction::Skip
        })?;
        let mut bytes = Vec::with_capacity(unsorted.len());
        for (id, version, content) in rest.into_record().elements().into_iter().flat_map(Elements::rows) {
            put_element_row(&mut bytes, id, version, content);
        }
        // The rows cover a small range of IDs, but all scores. In this order, they visit each page of the score index
        // only once.
        ranges.sort_by_key(|(score, _)| *score);
        ranges
            .into_iter()
            .for_each(|(_, range)| bytes.extend_from_slice(unsorted.get(range).unwrap_or_default()));
        self.pending.push_back(PendingRows { sequence: None, bytes, applied_bytes: 0 });
        Ok(next)
    }

    /// Applies one step's worth of pending rows. Unless `may_block`, stops at the first row that needs a page from
    /// disk. After an error, the copy must be discarded.
    pub(super) fn apply(
        &mut self,
        source: &Arc<dyn PageSource>,
        may_block: bool,
    ) -> Result<(), StorageError> {
        let resident_bytes_max = self.elements.resident_bytes() + STEP_BYTES_MAX;
        for _ in 0..STEP_ROWS_MAX {
            self.elements.attach(source);
            if self.is_head_stale || self.elements.resident_bytes() > resident_bytes_max {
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
            self.is_modified |= with_page_reads(|| elements.put(id, version, content))?;
            rows.applied_bytes = rows.bytes.len() - reader.take_remaining().len();
        }
        self.pending.pop_front_if(|rows| rows.applied_bytes == rows.bytes.len());
        Ok(())
    }
}
