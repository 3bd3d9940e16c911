//! The RDB encoding of streams. The entries are stored in listpacks, which Redis calls *stream nodes*, of
//! about a hundred entries each. Each listpack is preceded by its *master ID*, the ID of its first entry. The
//! elements of a listpack are:
//!
//! 1. A header, which Redis calls the *master entry*: the number of entries, the number of deleted entries,
//!    the number of fields of the first entry, the names of those fields, and a terminating 0.
//! 2. For each entry: its flags, the time and sequence number of its ID as differences from the master ID,
//!    the entry's content, and the number of listpack elements in the entry (which Redis uses to traverse the
//!    listpack backward).
//!
//! If an entry has the flag `SAME_FIELDS`, its field names are those in the master entry, and its content is
//! only the values. Otherwise the content is a field count and the field-value pairs. The flag `DELETED`
//! marks a deleted entry.

mod group;

use std::io::Read;

pub use self::group::{ConsumerGroup, GroupItem, PendingEntry, StreamConsumer};
use crate::packed::{Encoding, ListpackBuilder, PackedElement, PackedReader};
use crate::source::Source;
use crate::{Error, Part, PartSink, Value, primitives};

const DELETED: i64 = 1;
const SAME_FIELDS: i64 = 2;

/// Redis's default limits on the number of entries and bytes in one stream node.
const NODE_ENTRIES_MAX: usize = 100;
const NODE_BYTES_MAX: usize = 4096;

/// The version of the stream encoding. Each version extends the previous one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum EncodingVersion {
    One,
    /// Adds the number of entries that were ever appended to the stream, and the number of entries that each
    /// consumer group has read.
    Two,
    /// Adds the time of each consumer's last successful read (its *active time*).
    Three,
    /// Adds the idempotency IDs with which Redis detects that a producer has sent the same entry twice.
    Four,
    /// Adds the pending entries that consumers have released (given back without acknowledging them).
    Five,
}

/// A stream. An entry ID is a `u128` with the time in its upper 64 bits and the sequence number in the lower
/// 64.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StreamValue {
    /// Sorted by ID.
    pub entries: Vec<StreamEntry>,
    pub last_id: u128,
    /// The greatest ID that was deleted explicitly (as with `XDEL`), or 0 if there is none.
    pub max_deleted_id: u128,
    /// How many entries were ever added.
    pub entries_added: u64,
    pub groups: Vec<ConsumerGroup>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StreamEntry {
    pub id: u128,
    /// Alternating fields and values.
    pub fields_and_values: Vec<Vec<u8>>,
}

fn make_id(ms: u64, sequence: u64) -> u128 {
    u128::from(ms) << 64 | u128::from(sequence)
}

/// Splits an ID into its time and sequence number.
fn split_id(id: u128) -> (u64, u64) {
    let half = |bits: u128| u64::try_from(bits & u128::from(u64::MAX)).unwrap_or_default();
    (half(id >> 64), half(id))
}

fn read_id<R: Read>(source: &mut Source<R>) -> Result<u128, Error> {
    let ms = source.length()?;
    Ok(make_id(ms, source.length()?))
}

fn put_id(out: &mut Vec<u8>, id: u128) {
    let (ms, sequence) = split_id(id);
    primitives::put_length(out, ms);
    primitives::put_length(out, sequence);
}

pub(crate) fn read<R: Read>(
    source: &mut Source<R>,
    version: EncodingVersion,
    mut sink: PartSink<'_>,
) -> Result<StreamValue, Error> {
    let mut stream = StreamValue::default();
    for _ in 0..source.length()? {
        let master_id = <[u8; 16]>::try_from(source.string()?);
        let master_id = master_id.map_err(|_| Error::Malformed("invalid stream entry ID"))?;
        let listpack = source.string()?;
        read_entries(source, u128::from_be_bytes(master_id), &listpack, &mut stream.entries)?;
        // The first and last entries stay, because some of the metadata is derived from them.
        if let (Some(sink), count @ 3..) = (&mut sink, stream.entries.len()) {
            let entries = Vec::from_iter(stream.entries.drain(1..count - 1));
            stream.entries_added += entries.len() as u64;
            sink(Part::Elements(Value::Stream(StreamValue { entries, ..StreamValue::default() })));
        }
    }
    let _length = source.length()?;
    stream.last_id = read_id(source)?;
    stream.entries_added += stream.entries.len() as u64;
    if version >= EncodingVersion::Two {
        let _first_id = read_id(source)?;
        stream.max_deleted_id = read_id(source)?;
        stream.entries_added = source.length()?;
    }
    stream.groups = source.sequence(|source| group::read(source, version, &mut sink))?;
    if version >= EncodingVersion::Four {
        skip_idempotency_ids(source)?;
    }
    if version == EncodingVersion::One {
        let mut groups = std::mem::take(&mut stream.groups);
        groups.iter_mut().for_each(|group| group.entries_read = stream.entry_count_up_to(group.last_id));
        stream.groups = groups;
    }
    Ok(stream)
}

impl StreamValue {
    /// The number of entries up to and including `id`. Version 1 of the encoding does not store how many
    /// entries a group has read, so this method infers that number from the group's last ID. As in Redis 7.0,
    /// the number is inferred only if the stream is empty, if `id` is the stream's last ID, or if `id` is at
    /// or before the first entry. In all other cases the result is `None`.
    fn entry_count_up_to(&self, id: u128) -> Option<u64> {
        match self.entries.first() {
            None => Some(0),
            Some(_) if id == self.last_id => Some(self.entries_added),
            Some(first) if id <= first.id => Some(u64::from(id == first.id)),
            Some(_) => None,
        }
    }
}

/// Skips the idempotency IDs with which Redis 8.6 deduplicates recently added entries.
fn skip_idempotency_ids<R: Read>(source: &mut Source<R>) -> Result<(), Error> {
    let (_retention_seconds, _count_max) = (source.length()?, source.length()?);
    source.sequence(|source| {
        source.string()?;
        source.sequence(|source| {
            source.string()?;
            read_id(source)
        })
    })?;
    let (_added_count, _duplicate_count) = (source.length()?, source.length()?);
    Ok(())
}

fn read_entries<R: Read>(
    source: &mut Source<R>,
    master_id: u128,
    listpack: &[u8],
    entries: &mut Vec<StreamEntry>,
) -> Result<(), Error> {
    let mut reader = PackedReader::new(Encoding::Listpack, listpack)?;
    let (_entry_count, _deleted_count) = (reader.expect_next()?, reader.expect_next()?);
    let field_count = reader.expect_next()?.integer()?;
    let master_fields = (0..field_count).map(|_| source.charge(0).and_then(|()| reader.expect_next()));
    let master_fields = master_fields.collect::<Result<Vec<PackedElement<'_>>, Error>>()?;
    let _terminator = reader.expect_next()?;
    let (master_ms, master_sequence) = split_id(master_id);
    while let Some(flags) = reader.next() {
        let flags = flags?.integer()?;
        let ms = master_ms.wrapping_add_signed(reader.expect_next()?.integer()?);
        let sequence = master_sequence.wrapping_add_signed(reader.expect_next()?.integer()?);
        // Count the entry itself against the memory limit, because it uses memory even if it has no fields.
        source.charge(0)?;
        let mut fields_and_values = Vec::new();
        if flags & SAME_FIELDS != 0 {
            for field in &master_fields {
                fields_and_values.push(source.copy_element(*field)?);
                fields_and_values.push(source.copy_element(reader.expect_next()?)?);
            }
        } else {
            for _ in 0..reader.expect_next()?.integer()? {
                fields_and_values.push(source.copy_element(reader.expect_next()?)?);
                fields_and_values.push(source.copy_element(reader.expect_next()?)?);
            }
        }
        let _element_count = reader.expect_next()?;
        if flags & DELETED == 0 {
            entries.push(StreamEntry { id: make_id(ms, sequence), fields_and_values });
        }
    }
    Ok(())
}

/// Appends the nodes that hold `entries`.
pub(crate) fn put_nodes(out: &mut Vec<u8>, entries: &[StreamEntry]) {
    for node in split_into_nodes(entries) {
        let Some(first) = node.first() else { continue };
        primitives::put_string(out, &first.id.to_be_bytes());
        primitives::put_string(out, &encode_node(first, node));
    }
}

/// Appends what follows the nodes of `stream`.
pub(crate) fn put_metadata_and_groups(out: &mut Vec<u8>, stream: &StreamValue) {
    put_metadata(out, stream, stream.entries.len(), stream.entries.first().map(|first| first.id));
    GroupItem::Count(stream.groups.len()).put(out);
    stream.groups.iter().for_each(|group| group.put(out));
}

/// Appends what lies between the nodes and the groups in version 2 of the encoding, which Redis 7.0 writes.
pub(crate) fn put_metadata(
    out: &mut Vec<u8>,
    stream: &StreamValue,
    entry_count: usize,
    first_id: Option<u128>,
) {
    primitives::put_length(out, entry_count as u64);
    put_id(out, stream.last_id);
    put_id(out, first_id.unwrap_or(0));
    put_id(out, stream.max_deleted_id);
    primitives::put_length(out, stream.entries_added);
}

/// Splits `entries` into stream nodes, each of which is stored as one listpack.
pub(crate) fn split_into_nodes(entries: &[StreamEntry]) -> Vec<&[StreamEntry]> {
    let (mut nodes, mut remaining_entries) = (Vec::new(), entries);
    while !remaining_entries.is_empty() {
        let mut bytes = 0;
        let fits_in_node = |entry: &&StreamEntry| {
            let fits = bytes < NODE_BYTES_MAX;
            bytes += entry.fields_and_values.iter().map(Vec::len).sum::<usize>();
            fits
        };
        let count = remaining_entries.iter().take(NODE_ENTRIES_MAX).take_while(fits_in_node).count();
        let (node, later_entries) = remaining_entries.split_at(count);
        nodes.push(node);
        remaining_entries = later_entries;
    }
    nodes
}

/// Encodes `entries` as the listpack of one stream node. `master` is the first of the entries.
fn encode_node(master: &StreamEntry, entries: &[StreamEntry]) -> Vec<u8> {
    let count = |count: usize| i64::try_from(count).unwrap_or(i64::MAX);
    let field_count = |entry: &StreamEntry| entry.fields_and_values.len() / 2;
    let mut builder = ListpackBuilder::default();
    builder.integer(count(entries.len()));
    builder.integer(0);
    builder.integer(count(field_count(master)));
    master.fields_and_values.iter().step_by(2).for_each(|field| builder.string(field));
    builder.integer(0);
    let (master_ms, master_sequence) = split_id(master.id);
    for entry in entries {
        let has_same_fields =
            master.fields_and_values.iter().step_by(2).eq(entry.fields_and_values.iter().step_by(2));
        let (ms, sequence) = split_id(entry.id);
        builder.integer(if has_same_fields { SAME_FIELDS } else { 0 });
        builder.integer(ms.wrapping_sub(master_ms).cast_signed());
        builder.integer(sequence.wrapping_sub(master_sequence).cast_signed());
        if has_same_fields {
            entry.fields_and_values.iter().skip(1).step_by(2).for_each(|value| builder.string(value));
            builder.integer(count(field_count(entry) + 3));
        } else {
            builder.integer(count(field_count(entry)));
            entry.fields_and_values.iter().for_each(|item| builder.string(item));
            builder.integer(count(entry.fields_and_values.len() + 4));
        }
    }
    builder.finish()
}
