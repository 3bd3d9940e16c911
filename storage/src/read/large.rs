//! Reads of a collection that may not fit in memory. These reads iterate over the collection's elements on
//! disk. They return either a *projection*, which contains only the requested elements, or a *summary*, which
//! contains the number of elements and their digest instead of the elements themselves.

use std::collections::BTreeSet;

use super::{IncludeStrings, RecordAssembler};
use crate::elements::{ElementId, ElementKind};
use crate::encode::{KIND_REGISTER, decode_row_key, decode_row_value, put_key};
use crate::engine::{Advance, Engine, Tier};
use crate::error::StorageError;
use crate::key::KeyRef;
use crate::row::{Body, Cell};
use crate::version::Version;

/// Maximum number of attempts to compute a summary. The computation restarts if a concurrent `SET` or `DEL`
/// replaces the key.
const SUMMARY_ATTEMPTS_MAX: usize = 8;

/// What [`LargeKeyReader::scan`] does with an element.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ElementAction {
    /// Add the element to the record.
    Keep,
    /// Omit the element, but include it in the record's element counts and digest.
    Count,
    /// Omit the element, and do not count it.
    Skip,
    /// Omit the element and all that follow.
    Stop,
    /// Skip this chunk and all later ones, and continue with the [`ElementId::REWRITTEN`] marker that follows them.
    SkipChunks,
}

/// A reader for one key on disk.
pub(crate) struct LargeKeyReader<'a> {
    engine: &'a dyn Engine,
    /// The common prefix of the key's row keys.
    key_prefix: Vec<u8>,
    /// Elements at or below this version are superseded. This version is the greater of two versions: that of
    /// the key's *register* (the cell that `SET` and `DEL` write), and the *flush version*, up to which
    /// `FLUSHDB` or `FLUSHALL` has deleted all rows of the database. On disk the register sorts after the
    /// elements, so [`LargeKeyReader::open`] looks it up in advance.
    base: Version,
}

impl<'a> LargeKeyReader<'a> {
    /// Opens `key`, ignoring rows at or below `flush_version`.
    pub(crate) fn open(
        engine: &'a dyn Engine,
        key: KeyRef<'_>,
        flush_version: Version,
    ) -> Result<LargeKeyReader<'a>, StorageError> {
        let (mut key_prefix, mut base) = (Vec::new(), flush_version);
        put_key(&mut key_prefix, key);
        engine.walk_key(&[&key_prefix[..], &[KIND_REGISTER]].concat(), Tier::Disk, &mut |row_key, _| {
            base = base.max(decode_row_key(row_key)?.version);
            Ok(Advance::Stop)
        })?;
        Ok(LargeKeyReader { engine, key_prefix, base })
    }

    /// Reads a record with only those elements that apply to the whole key.
    pub(crate) fn read_head(&self, strings: IncludeStrings) -> Result<RecordAssembler, StorageError> {
        self.scan(strings, ElementId::REWRITTEN, |_, _, _| ElementAction::Stop)
    }

    /// Reads the key's record. Elements that apply to the whole key, such as the one that holds its expiry,
    /// are always included. For every other element whose ID is at least `first_id`, the callback `choose`
    /// decides what to do. It receives the ID, version and content (`None` for a tombstone) of the element's
    /// newest row. Elements that are superseded, or that a *trim watermark* covers, are skipped without
    /// calling `choose`. A trim watermark is a position in a list or stream up to which elements have been
    /// removed without individual tombstones.
    pub(crate) fn scan(
        &self,
        strings: IncludeStrings,
        first_id: ElementId,
        mut choose: impl FnMut(ElementId, Version, Option<&[u8]>) -> ElementAction,
    ) -> Result<RecordAssembler, StorageError> {
        let mut assembler = RecordAssembler::default();
        assembler.builder().elements_mut().raise_base(self.base);
        assembler.builder().elements_mut().begin_bulk_load();
        self.engine.walk_key(&self.key_prefix, Tier::DiskUncached, &mut |row_key, row_value| {
            let (key, value) = (decode_row_key(row_key)?, decode_row_value(row_value)?);
            let elements = assembler.builder().elements_mut();
            let id = match key.cell {
                Cell::Element { id } if !applies_to_whole_key(id) => id,
                _ => return assembler.add_row(&key, &value, strings),
            };
            if id < first_id {
                return Ok(Advance::Element(first_id));
            }
            if key.version <= self.base || elements.is_trimmed(id, key.version, value.body.bytes()) {
                assembler.element_count += 1;
                return Ok(Advance::NextCell);
            }
            match choose(id, key.version, value.body.bytes()) {
                ElementAction::Keep => return assembler.add_row(&key, &value, strings),
                ElementAction::Count => elements.add_to_summary(id, key.version, value.body.bytes()),
                ElementAction::Skip => {}
                ElementAction::Stop => return Ok(Advance::Register),
                ElementAction::SkipChunks => return Ok(Advance::Element(ElementId::REWRITTEN)),
            }
            Ok(Advance::NextCell)
        })?;
        assembler.check_no_missing_parts()?;
        Ok(assembler)
    }

    /// Reads a summary: a record whose digest and element counts cover all elements, but which holds only the
    /// first element that satisfies `is_wanted`, if any. String values are left empty in the record. Takes
    /// linear time and constant memory.
    pub(crate) fn read_summary(
        mut self,
        is_wanted: impl Fn(Version, Option<&[u8]>) -> bool,
    ) -> Result<RecordAssembler, StorageError> {
        for _ in 0..SUMMARY_ATTEMPTS_MAX {
            let (mut oldest_version, mut has_kept_one) = (None::<Version>, false);
            let assembler = self.scan(IncludeStrings::None, ElementId::FIRST, |_, version, content| {
                oldest_version =
                    Some(oldest_version.map_or(version, |oldest_version| oldest_version.min(version)));
                let should_keep = is_wanted(version, content) && !std::mem::replace(&mut has_kept_one, true);
                if should_keep { ElementAction::Keep } else { ElementAction::Count }
            })?;
            self.base =
                assembler.complete_record.as_ref().map_or(self.base, |record| record.base().max(self.base));
            // Start over if a register row that was written during the scan supersedes elements that were
            // already counted. Those elements are no longer in memory, so they cannot be subtracted from the
            // counts and the digest.
            if oldest_version.is_none_or(|oldest_version| oldest_version > self.base) {
                return Ok(assembler);
            }
        }
        Err(StorageError::Failed {
            detail: "a large key was overwritten during every attempt to read it".into(),
        })
    }

    /// Reads a projection: a record with only the elements whose encoded IDs are in `ids`. For each kind of
    /// element, the record also says whether the key has elements besides the requested ones. Long string
    /// values are left empty in the record.
    pub(crate) fn read_projection(&self, ids: &[u8]) -> Result<RecordAssembler, StorageError> {
        let requested_ids: BTreeSet<ElementId> = ElementId::decode_all(ids)
            .flat_map(|id| [id, id.increments(0)])
            .chain([ElementId::REWRITTEN])
            .collect();
        let is_requested = |id: ElementId| {
            requested_ids.contains(&if id.kind == ElementKind::Increments { id.increments(0) } else { id })
        };
        let mut assembler = RecordAssembler::default();
        self.engine.walk_key(&self.key_prefix, Tier::Disk, &mut |row_key, row_value| {
            let (key, value) = (decode_row_key(row_key)?, decode_row_value(row_value)?);
            let id = match key.cell {
                Cell::Element { id } if !applies_to_whole_key(id) && !is_requested(id) => id,
                _ => return assembler.add_row(&key, &value, IncludeStrings::Short),
            };
            let elements = assembler.builder().elements_mut();
            if key.version > self.base
                && value.body != Body::Tombstone
                && !elements.is_trimmed(id, key.version, value.body.bytes())
            {
                elements.add_omitted_kinds(id.kind.bit());
            }
            if !elements.omits_kind(id.kind) {
                return Ok(Advance::NextCell);
            }
            // The key is now known to have unrequested elements of this kind. Skip ahead to the next
            // requested element or to the next kind, whichever comes first.
            let next_kind = ElementKind::from_code(id.kind as u8 + 1).map(|kind| ElementId { kind, raw: 0 });
            let next_id = requested_ids.range(id..).next().copied().into_iter().chain(next_kind).min();
            Ok(next_id.map_or(Advance::Register, Advance::Element))
        })?;
        Ok(assembler)
    }
}

/// Whether the element applies to the whole key. Such an element holds the key's expiry or a trim watermark,
/// or is the [`ElementId::REWRITTEN`] marker, which says that the value has been rewritten as elements, so
/// that the register's value is obsolete.
fn applies_to_whole_key(id: ElementId) -> bool {
    id.kind == ElementKind::Metadata || id == ElementId::REWRITTEN
}
