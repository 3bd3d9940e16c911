//! Passes the commits to a paged collection on to its working copy. A commit never waits for that copy, and never
//! reads from disk.

use std::collections::BTreeSet;

use super::layout::Sequence;
use crate::elements::put_element_row;
use crate::record::Record;
use crate::row::{Cell, Row};
use crate::version::Version;

/// The maximum size of the commits that wait in memory. The working copy reads further commits from the log.
const BUFFERED_BYTES_MAX: usize = 256 << 10;

/// The rows that one batch writes to a paged collection.
#[derive(Debug, Default)]
pub(crate) struct Commit {
    pub(super) sequence: Sequence,
    /// The encoded element rows, which are also the value of the log entry.
    pub(super) elements: Vec<u8>,
    pub(super) element_count: usize,
    /// The other rows.
    pub(super) head: Record,
    /// The greatest version of any row.
    pub(crate) newest_version: Version,
    /// Whether `head` lacks the value of a long string.
    has_long_string: bool,
}

impl Commit {
    /// Adds `row`. `is_in_parts` says that the row has a long string, which is not in its body.
    pub(crate) fn add(&mut self, row: &Row<'_>, is_in_parts: bool) {
        self.has_long_string |= is_in_parts;
        self.newest_version = self.newest_version.max(row.version);
        match row.cell {
            Cell::Patch => row.element_rows().for_each(|element| self.add(&element, false)),
            Cell::Element { id } => {
                put_element_row(&mut self.elements, id, row.version, row.body.bytes());
                self.element_count += 1;
            }
            Cell::Register | Cell::Counter { .. } | Cell::Siblings { .. } => self.head.add(row),
        }
    }

    fn bytes(&self) -> usize {
        size_of::<Commit>() + self.elements.len() + self.head.bytes()
    }
}

/// The commits that the working copy has not seen yet.
#[derive(Debug)]
pub(super) struct Inbox {
    next_sequence: Sequence,
    /// The commits that have a sequence number, and may or may not have reached the engine.
    in_flight: BTreeSet<Sequence>,
    /// Finished commits, in no particular order.
    buffered: Vec<Commit>,
    buffered_bytes: usize,
    /// The first finished commit that is not in `buffered`.
    first_unbuffered: Option<Sequence>,
    /// The number of element rows in the finished commits that are not in `buffered`.
    unbuffered_rows: usize,
    /// Whether there is a working copy.
    is_buffering: bool,
    /// The number of element rows that have been logged since the last checkpoint began.
    pub(super) logged_rows: usize,
    /// Whether the collection may have shrunk since the store's maintenance last examined it.
    pub(super) needs_review: bool,
}

/// The content of an [`Inbox`].
pub(super) struct Delivery {
    pub(super) commits: Vec<Commit>,
    /// If set, the log must be read from here on, and the rows other than elements must be read again.
    pub(super) first_unbuffered: Option<Sequence>,
    /// The number of element rows that are not in `commits`, and must be read from the log.
    pub(super) unbuffered_rows: usize,
}

impl Inbox {
    pub(super) fn new(next_sequence: Sequence) -> Inbox {
        Inbox {
            next_sequence,
            in_flight: BTreeSet::new(),
            buffered: Vec::new(),
            buffered_bytes: 0,
            first_unbuffered: None,
            unbuffered_rows: 0,
            is_buffering: false,
            logged_rows: 0,
            needs_review: false,
        }
    }

    pub(super) fn next_sequence(&self) -> Sequence {
        self.next_sequence
    }

    /// Assigns a sequence number to `commit`, which is about to be written.
    pub(super) fn begin(&mut self, commit: &mut Commit) {
        commit.sequence = self.next_sequence;
        self.next_sequence += 1;
        self.in_flight.insert(commit.sequence);
    }

    /// Ends `commit`, which was not written.
    pub(super) fn abandon(&mut self, commit: &Commit) {
        self.in_flight.remove(&commit.sequence);
    }

    /// Ends `commit`, which was written.
    pub(super) fn finish(&mut self, commit: Commit) {
        self.in_flight.remove(&commit.sequence);
        self.logged_rows += commit.element_count;
        self.needs_review |= !commit.head.is_absent();
        if self.is_buffering
            && !commit.has_long_string
            && self.buffered_bytes + commit.bytes() <= BUFFERED_BYTES_MAX
        {
            self.buffered_bytes += commit.bytes();
            self.buffered.push(commit);
        } else {
            self.unbuffered_rows += commit.element_count;
            self.require_read_from(commit.sequence);
        }
    }

    /// Makes the working copy read the log from `sequence` on, and the rows other than elements.
    pub(super) fn require_read_from(&mut self, sequence: Sequence) {
        self.first_unbuffered = Some(self.first_unbuffered.map_or(sequence, |first| first.min(sequence)));
    }

    /// Records whether there is a working copy. A new copy reads the whole log, so it needs no earlier commit.
    pub(super) fn set_buffering(&mut self, is_buffering: bool) {
        self.unbuffered_rows = self.take().unbuffered_rows;
        self.is_buffering = is_buffering;
    }

    pub(super) fn take(&mut self) -> Delivery {
        self.buffered_bytes = 0;
        Delivery {
            commits: std::mem::take(&mut self.buffered),
            first_unbuffered: self.first_unbuffered.take(),
            unbuffered_rows: std::mem::take(&mut self.unbuffered_rows),
        }
    }

    /// Whether no finished commit is waiting.
    pub(super) fn is_empty(&self) -> bool {
        self.buffered.is_empty() && self.first_unbuffered.is_none()
    }

    pub(super) fn is_in_flight_before(&self, sequence: Sequence) -> bool {
        self.in_flight.first().is_some_and(|first| *first < sequence)
    }

    /// The lowest sequence number of any present or future commit that has not been delivered.
    pub(super) fn first_undelivered(&self) -> Sequence {
        let buffered = self.buffered.iter().map(|commit| commit.sequence);
        buffered
            .chain(self.in_flight.first().copied())
            .chain(self.first_unbuffered)
            .fold(self.next_sequence, Sequence::min)
    }
}
