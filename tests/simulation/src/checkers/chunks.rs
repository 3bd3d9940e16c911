//! How the checkers interpret a long string that an in-place update has copied into chunks.

use gyre_storage::{Body, Cell, ElementId, ElementKind, Record, Row, Version};

/// The version of the latest write of the key's string. An `APPEND` to a long string writes only chunks, and
/// leaves the version of the register unchanged.
pub(crate) fn value_version(record: &Record) -> Version {
    let chunks = record.elements().into_iter().flat_map(|elements| elements.iter(ElementKind::Chunk, 0));
    chunks
        .filter(|chunk| chunk.id != ElementId::REWRITTEN)
        .map(|chunk| chunk.version)
        .fold(record.base(), Version::max)
}

/// Whether `row` is a register whose value `record` has replaced with chunks. A store may omit that value.
pub(super) fn has_obsolete_value(row: &Row<'_>, record: &Record) -> bool {
    let rewritten_at = record.elements().and_then(|elements| elements.version_of(ElementId::REWRITTEN));
    row.cell == Cell::Register && row.body != Body::Tombstone && rewritten_at > Some(row.version)
}
