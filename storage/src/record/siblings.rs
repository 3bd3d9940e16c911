//! The sibling cells of a record. Within the record, they are encoded as one block:
//!
//! ```text
//! length of the rest of this block: u32 | cells: u16
//! cells × { actor u64, version (hlc, node), base (hlc, node), length u32, encoded set }  by ascending actor
//! ```
//!
//! Each actor (one run of a node's process) has its own cell. The cell holds a [`SiblingSet`] with all of the
//! key's siblings that the actor knows of, and a *base*: the newest version of the key's register that the
//! actor has seen. The key's siblings are the merge (*join*) of the sets of the cells that have the greatest
//! base. The register's value counts as one more sibling, provided that the register's version equals that
//! greatest base, and that no write in those cells has replaced the value. `SET` and `DEL` give the key a
//! newer base, so they replace all siblings.
//!
//! A cell *descends* from another if its set already reflects every write in the other's set.
//!
//! A record drops a cell as redundant in two cases:
//!
//! 1. A newer cell with the same base descends from the cell. So once a write has seen all other writes, the
//!    cell that holds that write is the only one left.
//!
//! 2. The cell's base is older than the greatest base, and the cell's version is not newer than that greatest
//!    base.
//!
//! Dropping these cells loses nothing, even if an older row of a dropped cell arrives again. An actor's later
//! rows descend from its earlier ones, so whatever superseded the cell's newest row also supersedes the older
//! row. The merge of records therefore remains commutative, associative and idempotent.
//!
//! In both cases, the row that makes the cell redundant must be newer than the cell. If that row has an
//! *older* version, the cell is kept although it is redundant. The reason is that the cell's actor must give
//! its next row a higher version than the cell has now, and only the cell itself records that version. If the
//! kept cell has an outdated base, reads ignore the cell. Such a cell arises when a `SET` on a node with a
//! lagging clock is concurrent with a write that has a causal context.

use std::borrow::Cow;

use super::{MalformedRecord, Record, Register, SIBLINGS_FLAG, ValueView, u64_at, version_at};
use crate::siblings::{Dot, NO_CONTEXT_ACTOR, SiblingSet};
use crate::version::{Hlc, UnixMillis, Version};
use crate::wire::put_version;

/// Maximum number of sibling cells in a record. A record needs several cells only for actors whose writes are
/// concurrent with each other.
const CELLS_MAX: usize = 1_024;
/// Length of the header before the cells.
const BLOCK_HEADER_BYTES: usize = 6;
/// Length of the header before each cell's set.
const CELL_HEADER_BYTES: usize = 44;

/// The newest row of one sibling cell of a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SiblingCell<'a> {
    /// The actor that owns the cell.
    pub actor: u64,
    pub version: Version,
    /// The register version that the set is based on.
    pub base: Version,
    /// The encoded [`SiblingSet`].
    pub set: &'a [u8],
}

/// The join (merge) of the sibling cells of a record.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SiblingState<'a> {
    /// The version that the set is based on: the register's version, or the base of a sibling cell if that
    /// base is newer.
    pub base: Version,
    /// The values written with a causal context. In the set's version vector, the reserved actor [`NO_CONTEXT_ACTOR`]
    /// stands for the writes without a context.
    pub set: SiblingSet<'a>,
    /// The dot of the *plain* value, which is the value that was written without a context; `None` if there
    /// is no such value. A *dot* is the pair of actor and timestamp that identifies a write. The actor of
    /// this dot is [`NO_CONTEXT_ACTOR`]. A write replaces the plain value only if its context covers this dot.
    pub plain_dot: Option<Dot>,
}

/// One of the values that a client sees.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LiveSibling<'a> {
    /// The dot of the write that created the value. The dot's actor is [`NO_CONTEXT_ACTOR`] if the write had no context.
    pub dot: Dot,
    pub expiry: Option<UnixMillis>,
    pub value: ValueView<'a>,
}

/// A sibling cell that a [`RecordBuilder`](super::RecordBuilder) has collected.
pub(super) struct StagedSiblingCell<'a> {
    actor: u64,
    pub(super) version: Version,
    base: Version,
    set: Cow<'a, [u8]>,
}

impl StagedSiblingCell<'_> {
    /// Whether `other`, a row of the same cell, replaces `self` in a merge. It does if it is newer, or if it
    /// has the same version and the expiry sweeper has freed fewer of its values. Registers follow the same
    /// rule (see [`Register::is_superseded_by`]). The sweeper frees the values one by one in order of expiry,
    /// so the row with fewer freed values has every value that the other has.
    fn is_superseded_by(&self, other: &StagedSiblingCell<'_>) -> bool {
        let swept_count = |staged: &StagedSiblingCell<'_>| decode_set(&staged.cell()).swept_count();
        self.version < other.version
            || self.version == other.version
                && self.set != other.set
                && swept_count(self) > swept_count(other)
    }

    fn cell(&self) -> SiblingCell<'_> {
        SiblingCell { actor: self.actor, version: self.version, base: self.base, set: &self.set }
    }
}

impl<'a> From<SiblingCell<'a>> for StagedSiblingCell<'a> {
    fn from(cell: SiblingCell<'a>) -> Self {
        let SiblingCell { actor, version, base, set } = cell;
        StagedSiblingCell { actor, version, base, set: Cow::Borrowed(set) }
    }
}

impl SiblingState<'_> {
    /// The causal context that a client receives when it reads this state.
    pub fn causal_context(&self) -> crate::siblings::VersionVector {
        let mut causal_context = self.set.version_vector().clone();
        if let Some(plain_dot) = self.plain_dot {
            causal_context.observe(plain_dot);
        }
        causal_context
    }
}

impl Record {
    /// Whether the key was written with a causal context (`VC.SET`) since its last plain write, such as
    /// `SET`.
    pub fn has_siblings(&self) -> bool {
        self.sibling_cells().next().is_some()
    }

    /// Whether the record has sibling cells, including superseded ones.
    pub(crate) fn has_sibling_cells(&self) -> bool {
        self.head().first().is_some_and(|flags| flags & SIBLINGS_FLAG != 0)
    }

    /// The sibling cells that have the greatest base, in ascending order of actor ID.
    pub fn sibling_cells(&self) -> impl Iterator<Item = SiblingCell<'_>> {
        let base = self.sibling_base();
        self.all_sibling_cells().filter(move |cell| cell.base == base)
    }

    /// All sibling cells, including those with an older base.
    pub(super) fn all_sibling_cells(&self) -> impl Iterator<Item = SiblingCell<'_>> {
        let block = self.sibling_block().unwrap_or_default();
        let mut rest = block.get(BLOCK_HEADER_BYTES..).unwrap_or_default();
        std::iter::from_fn(move || {
            let (cell, tail) = take_cell(rest)?;
            rest = tail;
            Some(cell)
        })
    }

    /// Number of sibling cells that the record retains.
    pub(crate) fn sibling_cell_count(&self) -> usize {
        self.all_sibling_cells().count()
    }

    /// Whether the record has a sibling cell of `actor`. Returns `false` if that cell was dropped as
    /// redundant.
    pub(crate) fn has_sibling_cell_of(&self, actor: u64) -> bool {
        self.all_sibling_cells().any(|cell| cell.actor == actor)
    }

    /// The join of the sibling cells.
    pub fn sibling_state(&self) -> SiblingState<'_> {
        let base = self.purge_marker_base().unwrap_or_else(|| self.sibling_base());
        let sets = self.sibling_cells().map(|cell| decode_set(&cell));
        let set = sets.reduce(|joined, set| joined.join(&set)).unwrap_or_default();
        SiblingState { base, set, plain_dot: self.plain_dot(base) }
    }

    /// Every value that a client sees at `now`, newest first: the values written with a context, and the
    /// plain value if no write with a context has replaced it.
    pub fn siblings(&self, now: UnixMillis) -> Vec<LiveSibling<'_>> {
        let state = self.sibling_state();
        let live_siblings = state.set.siblings().iter().filter(|sibling| sibling.is_live(now));
        let mut siblings: Vec<LiveSibling<'_>> = live_siblings
            .map(|sibling| LiveSibling {
                dot: sibling.dot,
                expiry: sibling.expiry,
                value: ValueView::Bytes(sibling.value),
            })
            .collect();
        if let Some(dot) = state.plain_dot
            && !state.set.version_vector().covers(dot)
            && let Some(value) = self.plain_view(now)
        {
            let expiry = if self.has_plain_value() { self.string_expiry() } else { None };
            siblings.push(LiveSibling { dot, expiry, value });
        }
        siblings.sort_unstable_by_key(|sibling| std::cmp::Reverse(sibling.dot));
        siblings
    }

    /// The dot of the plain value. Its timestamp is that of the newest row that contributes to
    /// the plain value. `None` if the register's version is not `base`, or if the key has no plain value.
    fn plain_dot(&self, base: Version) -> Option<Dot> {
        let register = self.base();
        if register != base {
            return None;
        }
        let counter_timestamps = self.active_counters().map(|cell| cell.version.hlc.0);
        let register_timestamp =
            self.register().filter(|register| register.value.is_some()).map(|_| base.hlc.0);
        let string_element_timestamp = self
            .elements()
            .filter(|elements| elements.has_string())
            .map(|elements| elements.newest_version().hlc.0);
        let timestamp = counter_timestamps.chain(register_timestamp).chain(string_element_timestamp).max()?;
        Some(Dot { timestamp, actor: NO_CONTEXT_ACTOR })
    }

    /// Returns the base for new siblings if the record is a [purge marker](Record::apply_gc_watermark), the
    /// placeholder for a deleted or expired key that tombstone GC hides. Replicas that do not hide the key
    /// yet may still return its old rows. The returned base is just above the GC watermark, so it supersedes
    /// those rows. All nodes with the same watermark compute the same base.
    pub(super) fn purge_marker_base(&self) -> Option<Version> {
        let purge_marker = self.register().filter(|_| self.is_purge_marker())?;
        Some(Version { hlc: Hlc::from_millis(purge_marker.expiry?.0.saturating_add(1)), node: 0 })
    }

    /// Whether a key with siblings has no live value at the time `gc_watermark`, and no row that is newer
    /// than that time.
    pub(super) fn siblings_are_dead_at(&self, gc_watermark: Hlc) -> bool {
        let state = self.sibling_state();
        let has_expired = |expiry: Option<UnixMillis>| expiry.is_some_and(|at| at.0 <= gc_watermark.millis());
        let is_plain_value_dead = match state.plain_dot {
            Some(dot) => state.set.version_vector().covers(dot) || has_expired(self.string_expiry()),
            None => true,
        };
        is_plain_value_dead
            && self.newest_version().hlc <= gc_watermark
            && state.set.siblings().iter().all(|sibling| has_expired(sibling.expiry))
    }

    /// The greatest base version in the record.
    pub(super) fn sibling_base(&self) -> Version {
        self.all_sibling_cells().map(|cell| cell.base).fold(self.base(), Version::max)
    }

    /// Whether the record contains `cell`, or a row that supersedes `cell`.
    pub(super) fn covers_sibling_cell(&self, cell: &SiblingCell<'_>) -> bool {
        let base = self.sibling_base();
        cell.base < base
            || self.all_sibling_cells().any(|existing| {
                existing.actor == cell.actor && existing.version >= cell.version
                    || existing.base == base && cell.base == base && supersedes(&existing, cell)
            })
    }

    /// Validates everything about the sibling cells that the accessors rely on.
    pub(super) fn check_siblings(&self) -> Result<(), MalformedRecord> {
        let block = self.sibling_block().ok_or(MalformedRecord)?;
        let count = block.get(4..BLOCK_HEADER_BYTES).and_then(|b| b.try_into().ok()).map(u16::from_le_bytes);
        let count = usize::from(count.ok_or(MalformedRecord)?);
        let mut rest = block.get(BLOCK_HEADER_BYTES..).ok_or(MalformedRecord)?;
        if count == 0 || count > CELLS_MAX {
            return Err(MalformedRecord);
        }
        let mut previous_actor = None;
        for _ in 0..count {
            let (cell, tail) = take_cell(rest).ok_or(MalformedRecord)?;
            let is_in_order = previous_actor.is_none_or(|previous_actor| previous_actor < cell.actor);
            if !is_in_order || SiblingSet::decode(cell.set).is_err() {
                return Err(MalformedRecord);
            }
            previous_actor = Some(cell.actor);
            rest = tail;
        }
        if rest.is_empty() { Ok(()) } else { Err(MalformedRecord) }
    }

    /// Length of the sibling block, including its header; `None` if the header is truncated.
    pub(super) fn sibling_block_bytes(&self) -> Option<usize> {
        if !self.has_sibling_cells() {
            return Some(0);
        }
        let offset = self.siblings_offset();
        let bytes: [u8; 4] = self.head().get(offset..offset + 4)?.try_into().ok()?;
        usize::try_from(u32::from_le_bytes(bytes)).ok()?.checked_add(4)
    }

    fn sibling_block(&self) -> Option<&[u8]> {
        if !self.has_sibling_cells() {
            return None;
        }
        let (offset, bytes) = (self.siblings_offset(), self.sibling_block_bytes()?);
        self.head().get(offset..offset.checked_add(bytes)?)
    }
}

impl<'a> super::RecordBuilder<'a> {
    pub(crate) fn add_sibling_cell(
        &mut self,
        actor: u64,
        version: Version,
        base: Version,
        set: Cow<'a, [u8]>,
    ) {
        let staged = StagedSiblingCell { actor, version, base, set };
        match self.siblings.binary_search_by_key(&actor, |cell| cell.actor) {
            Ok(index) => {
                if let Some(existing) =
                    self.siblings.get_mut(index).filter(|existing| existing.is_superseded_by(&staged))
                {
                    *existing = staged;
                }
            }
            Err(index) => self.siblings.insert(index, staged),
        }
    }
}

/// The cells in `staged` that are not dropped as redundant, given that the record's register is `register`.
pub(super) fn retained_cells<'b>(
    register: Option<Register<'_>>,
    staged: &'b [StagedSiblingCell<'_>],
) -> Vec<SiblingCell<'b>> {
    if staged.is_empty() {
        return Vec::new();
    }
    let base =
        staged.iter().map(|cell| cell.base).fold(register.map_or(Version::ZERO, |r| r.version), Version::max);
    let cells: Vec<SiblingCell<'b>> = staged
        .iter()
        .map(StagedSiblingCell::cell)
        .filter(|cell| cell.base == base || cell.version > base)
        .collect();
    if cells.len() < 2 {
        return cells;
    }
    let is_superseded = |cell: &SiblingCell<'_>| {
        let mut other_cells = cells.iter().filter(|other| other.actor != cell.actor && other.base == base);
        cell.base == base && other_cells.any(|other| supersedes(other, cell))
    };
    let mut retained_cells: Vec<SiblingCell<'b>> =
        cells.iter().filter(|cell| !is_superseded(cell)).copied().collect();
    // This limit is only a safeguard. In practice, far fewer than `CELLS_MAX` actors write to a key
    // concurrently.
    retained_cells.truncate(CELLS_MAX);
    retained_cells
}

/// Appends the block of `cells`; nothing if there are none.
pub(super) fn put_cells(out: &mut Vec<u8>, cells: &[SiblingCell<'_>]) {
    if cells.is_empty() {
        return;
    }
    let bytes = 2 + cells.iter().map(|cell| CELL_HEADER_BYTES + cell.set.len()).sum::<usize>();
    put_length(out, bytes);
    let count = u16::try_from(cells.len()).unwrap_or(u16::MAX);
    out.extend_from_slice(&count.to_le_bytes());
    for cell in cells {
        out.extend_from_slice(&cell.actor.to_le_bytes());
        put_version(out, cell.version);
        put_version(out, cell.base);
        put_length(out, cell.set.len());
        out.extend_from_slice(cell.set);
    }
}

/// Whether `other` supersedes `cell`, which has the same base. If the two cells have equal versions, the
/// actor IDs break the tie. Equal versions are possible because a node that has lost its disk has also lost
/// the persisted upper bound of its clock, and might assign a version again under its new actor ID.
fn supersedes(other: &SiblingCell<'_>, cell: &SiblingCell<'_>) -> bool {
    let is_newer = (other.version, other.actor) >= (cell.version, cell.actor);
    is_newer && decode_set(other).descends_from(&decode_set(cell))
}

/// Decodes the set of a cell. This does not fail, because cells are validated when they are received or read
/// from disk.
fn decode_set<'a>(cell: &SiblingCell<'a>) -> SiblingSet<'a> {
    SiblingSet::decode(cell.set).unwrap_or_default()
}

fn take_cell(bytes: &[u8]) -> Option<(SiblingCell<'_>, &[u8])> {
    let actor = u64_at(bytes, 0)?;
    let (version, base) = (version_at(bytes, 8)?, version_at(bytes, 24)?);
    let length: [u8; 4] = bytes.get(40..CELL_HEADER_BYTES)?.try_into().ok()?;
    let length = usize::try_from(u32::from_le_bytes(length)).ok()?;
    let (set, rest) = bytes.get(CELL_HEADER_BYTES..)?.split_at_checked(length)?;
    Some((SiblingCell { actor, version, base, set }, rest))
}

/// Appends a length as a u32. Writers limit sets to far less than 4 GiB.
fn put_length(out: &mut Vec<u8>, bytes: usize) {
    out.extend_from_slice(&u32::try_from(bytes).unwrap_or(u32::MAX).to_le_bytes());
}
