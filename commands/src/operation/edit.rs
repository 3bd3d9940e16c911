//! In-place edits of strings: APPEND, SETRANGE and SETBIT. These commands and BITFIELD all use
//! [`StringEditor`].
//!
//! A short string is rewritten whole. A long string is stored as *chunks* of [`CHUNK_BYTES`] each, which are
//! elements of the key, just like the elements of a collection. An edit of a long string is a [`Patch`]: one
//! row that carries the changed chunks.

use std::ops::Range;

use gyre_storage::{
    CHUNK_BYTES, ChunkedString, ElementId, Patch, Record, StringEncoding, UnixMillis, Version,
};

use super::{LiveValue, NewRow, RmwEffect, RmwError, RmwReply, STRING_BYTES_MAX, elements, length_reply};

/// A string longer than this is split into chunks by its first in-place edit. Later edits write only the
/// chunks that they touch.
const UNCHUNKED_BYTES_MAX: usize = 64 << 10;

/// Edits the string value of a key in place.
pub(super) struct StringEditor<'a> {
    record: &'a Record,
    /// The key's value if it is a *plain* string, that is, a string without counter cells, siblings or
    /// HyperLogLog additions (PFADD). This field holds an empty string if the key does not exist, and `None`
    /// if the key has any other kind of value.
    plain_string: Option<ChunkedString<'a>>,
    /// The whole value, for an edit that rewrites it. `None` if the key does not exist, or if it holds a
    /// plain string that is long enough to be edited in chunks.
    whole_value: Option<LiveValue<'a>>,
    key_exists: bool,
    /// Whether an edit writes a row even if it changes no byte.
    always_writes: bool,
    now: UnixMillis,
}

impl<'a> StringEditor<'a> {
    pub(super) fn new(record: &'a Record, now: UnixMillis) -> StringEditor<'a> {
        let key_exists = record.is_live(now);
        let is_absent = !key_exists && !record.has_siblings();
        let plain_string = record.text(now).or_else(|| is_absent.then(ChunkedString::default));
        let is_short = plain_string.is_none_or(|plain_string| plain_string.len() <= UNCHUNKED_BYTES_MAX);
        let whole_value = if is_short { LiveValue::from_record(record, now) } else { None };
        StringEditor { record, plain_string, whole_value, key_exists, always_writes: false, now }
    }

    /// Makes every edit write a row. Redis counts APPEND and SETRANGE as writes even if they change no byte.
    pub(super) fn always_writing(self) -> StringEditor<'a> {
        StringEditor { always_writes: true, ..self }
    }

    pub(super) fn len(&self) -> usize {
        let whole_len = || self.whole_value.as_ref().map_or(0, |whole_len| whole_len.value.len());
        self.plain_string.map_or_else(whole_len, |plain_string| plain_string.len())
    }

    /// Calls `write` on the bytes in `range`, after padding the string with zeros if it is too short. Returns
    /// the row that records the edit (`None` if nothing changed), and the result of `write`.
    pub(super) fn edit<R>(
        &self,
        range: Range<usize>,
        write: impl FnOnce(&mut [u8]) -> R,
    ) -> (Option<NewRow>, R) {
        self.edit_ranges(std::slice::from_ref(&range), |bytes, locate| {
            let start = locate(range.start);
            write(bytes.get_mut(start..start + range.len()).unwrap_or_default())
        })
    }

    /// Like [`StringEditor::edit`], but for several ranges. In a long string, the chunks between the ranges
    /// are not read. `write` receives a buffer that contains the bytes of all ranges, and a function that
    /// converts an offset in the string to an index in that buffer. The bytes of each range are contiguous in
    /// the buffer.
    pub(super) fn edit_ranges<R>(
        &self,
        ranges: &[Range<usize>],
        write: impl FnOnce(&mut [u8], &dyn Fn(usize) -> usize) -> R,
    ) -> (Option<NewRow>, R) {
        let length = ranges.iter().map(|range| range.end).fold(self.len(), usize::max);
        if let Some(plain_string) = self.plain_string.filter(|_| length > UNCHUNKED_BYTES_MAX) {
            let (patch, result) = self.edit_chunks(&plain_string, length, ranges, write);
            return (patch.map(super::row_from_patch), result);
        }
        let whole_value = self.whole_value.as_ref();
        let current = whole_value.map_or(&[][..], |whole_value| &whole_value.value);
        let mut string = Vec::with_capacity(length);
        string.extend_from_slice(current);
        string.resize(length, 0);
        let result = write(&mut string, &|offset| offset);
        let is_unchanged = !self.always_writes && string == current;
        (
            (!is_unchanged)
                .then(|| LiveValue::row_with_value(whole_value, string, Some(StringEncoding::Raw), self.now)),
            result,
        )
    }

    /// Edits the chunks that `ranges` touch. The string is `length` bytes long afterward.
    fn edit_chunks<R>(
        &self,
        plain_string: &ChunkedString<'_>,
        length: usize,
        ranges: &[Range<usize>],
        write: impl FnOnce(&mut [u8], &dyn Fn(usize) -> usize) -> R,
    ) -> (Option<Patch>, R) {
        let nonempty_ranges = ranges.iter().filter(|range| !range.is_empty());
        let mut chunk_indexes: Vec<usize> = nonempty_ranges
            .flat_map(|range| range.start / CHUNK_BYTES..range.end.div_ceil(CHUNK_BYTES))
            .collect();
        chunk_indexes.sort_unstable();
        chunk_indexes.dedup();
        let old_bytes = |index: usize| plain_string.get(index * CHUNK_BYTES..(index + 1) * CHUNK_BYTES);
        let mut bytes = Vec::with_capacity(chunk_indexes.len() * CHUNK_BYTES);
        for &index in &chunk_indexes {
            let end = bytes.len() + CHUNK_BYTES.min(length - index * CHUNK_BYTES);
            bytes.extend_from_slice(&old_bytes(index));
            bytes.resize(end, 0);
        }
        let locate = |offset: usize| {
            chunk_indexes.partition_point(|index| *index < offset / CHUNK_BYTES) * CHUNK_BYTES
                + offset % CHUNK_BYTES
        };
        let result = write(&mut bytes, &locate);
        // Of the touched chunks, write only those that have changed, and the string's last chunk, which
        // determines the string's length. Padding need not be written, because a missing chunk reads as
        // zeros.
        let is_new_string = plain_string.generation().is_none() && !plain_string.is_in_register();
        let origin = if is_new_string { self.record.newest_version() } else { self.record.base() };
        let generation = plain_string.generation().unwrap_or(origin.into());
        let (mut patch, mut is_any_chunk_modified) = (Patch::default(), false);
        for (&index, chunk) in chunk_indexes.iter().zip(bytes.chunks(CHUNK_BYTES)) {
            let (is_modified, is_last) =
                (*old_bytes(index) != *chunk, index * CHUNK_BYTES + chunk.len() == length);
            if is_last || is_modified {
                patch.put(generation.chunk(index), b"", chunk);
            }
            is_any_chunk_modified |= is_modified;
        }
        if !is_any_chunk_modified {
            // Write a tombstone that deletes nothing. Rewriting a chunk could undo a concurrent edit of it.
            let mut touch = Patch::default();
            touch.delete(ElementId::UNUSED);
            return (self.always_writes.then_some(touch), result);
        }
        if is_new_string {
            patch.put(ElementId::REWRITTEN, b"", b"");
            if self.record.has_expired(self.now) {
                elements::clear_expired(&mut patch, self.record);
            }
        } else if plain_string.is_in_register() {
            // The string is still stored in the register, so copy the parts that this edit has not changed
            // into chunks, and mark the register's value as obsolete (`ElementId::REWRITTEN`). The copied
            // chunks get a version just above the register's, rather than the version of this edit. If
            // another node edits one of those chunks concurrently, that node's edit therefore supersedes the
            // copy and is not lost.
            let changed_ids = patch.ids();
            let Version { hlc, node } = self.record.base();
            patch.set_version(Version { hlc, node: node.saturating_add(1) });
            patch.put(ElementId::REWRITTEN, b"", b"");
            let old_bytes = plain_string.get(0..plain_string.len());
            let is_retained = |(index, chunk): &(usize, &[u8])| {
                let is_last = index * CHUNK_BYTES + chunk.len() == old_bytes.len();
                !changed_ids.contains(&generation.chunk(*index))
                    && (is_last || chunk.iter().any(|byte| *byte != 0))
            };
            let retained_chunks = old_bytes.chunks(CHUNK_BYTES).enumerate().filter(is_retained);
            retained_chunks.for_each(|(index, chunk)| patch.put(generation.chunk(index), b"", chunk));
        }
        (Some(patch), result)
    }
}

/// APPEND. On a missing key it acts like SET, and creates the key even with an empty value, as in Redis.
pub(super) fn append(editor: &StringEditor<'_>, value: &[u8], bytes_max: u64) -> Result<RmwEffect, RmwError> {
    if !editor.key_exists {
        let row = NewRow::register(value.to_vec(), None, None, editor.now);
        return Ok(RmwEffect::write(row, length_reply(value.len())));
    }
    overwrite(editor, editor.len(), value, bytes_max)
}

/// SETRANGE. With an empty value it changes nothing and creates no key, whatever the offset.
pub(super) fn set_range(
    editor: &StringEditor<'_>,
    offset: u64,
    value: &[u8],
    bytes_max: u64,
) -> Result<RmwEffect, RmwError> {
    if value.is_empty() {
        return Ok(RmwEffect::reply_only(length_reply(editor.len())));
    }
    overwrite(editor, usize::try_from(offset).unwrap_or(usize::MAX), value, bytes_max)
}

fn overwrite(
    editor: &StringEditor<'_>,
    start: usize,
    value: &[u8],
    bytes_max: u64,
) -> Result<RmwEffect, RmwError> {
    let end = start.saturating_add(value.len());
    check_length(end, bytes_max)?;
    let (row, ()) = editor.edit(start..end, |bytes| bytes.copy_from_slice(value));
    Ok(RmwEffect { row, reply: length_reply(editor.len().max(end)), sibling_count_alert: None })
}

/// SETBIT. Pads the string with zero bytes to reach the bit, and creates the key even if the bit is set to 0.
pub(super) fn set_bit(editor: &StringEditor<'_>, offset: u64, bit: bool) -> Result<RmwEffect, RmwError> {
    let byte_index = usize::try_from(offset >> 3).unwrap_or(usize::MAX);
    let end = byte_index.saturating_add(1);
    check_length(end, STRING_BYTES_MAX)?;
    let mask = 0x80u8 >> (offset & 7);
    let (row, old_bit) = editor.edit(byte_index..end, |bytes| {
        bytes.first_mut().is_some_and(|byte| {
            let old_bit = *byte & mask != 0;
            *byte = if bit { *byte | mask } else { *byte & !mask };
            old_bit
        })
    });
    Ok(RmwEffect { row, reply: RmwReply::Integer(old_bit.into()), sibling_count_alert: None })
}

/// Rejects a length above `bytes_max` or [`STRING_BYTES_MAX`].
pub(super) fn check_length(bytes: usize, bytes_max: u64) -> Result<(), RmwError> {
    if bytes as u64 <= bytes_max.min(STRING_BYTES_MAX) { Ok(()) } else { Err(RmwError::StringTooLong) }
}

#[cfg(test)]
mod tests {
    use gyre_storage::{ElementKind, Hlc, KeyRef};
    use proptest::prelude::*;

    use super::super::bitfield::{BitAction, BitField, BitSubcommand, Overflow};
    use super::super::{ExpireCondition, ExpiryChange, NewBody, Rmw, SetCondition};
    use super::*;
    use crate::rmw::apply;

    const NOW: UnixMillis = UnixMillis(1_000);
    /// The initial length of the strings in these tests.
    const LENGTH: usize = UNCHUNKED_BYTES_MAX + 10;

    /// Applies `rmw` with timestamp `hlc`. Returns the new record and the size of the row's payload.
    fn record_after(record: &Record, rmw: &Rmw<'_>, hlc: u64) -> (Record, usize) {
        record_after_at(record, rmw, hlc, NOW)
    }

    fn record_after_at(record: &Record, rmw: &Rmw<'_>, hlc: u64, now: UnixMillis) -> (Record, usize) {
        let Some(row) = apply(rmw, record, now, 1).unwrap().row else { return (record.clone(), 0) };
        let bytes = if let NewBody::Value(bytes, _) = &row.body { bytes.len() } else { 0 };
        let version = Version { hlc: Hlc(hlc), node: 1 };
        (record.merge(&Record::from_row(&row.to_row(KeyRef::new(0, b"k"), version))), bytes)
    }

    fn string(bytes: &[u8], hlc: u64) -> Record {
        Record::from_register(Version { hlc: Hlc(hlc), node: 1 }, None, Some(bytes))
    }

    fn visible_value(record: &Record) -> Vec<u8> {
        record.view(NOW).unwrap().text().unwrap().into_owned()
    }

    #[derive(Clone, Debug)]
    enum Step {
        Append(Vec<u8>),
        SetRange(usize, Vec<u8>),
        SetBit(usize, bool),
        Add(usize, i64),
        Set,
        Expire(u64),
        Persist,
        Wait(u64),
    }

    fn steps() -> impl Strategy<Value = Vec<Step>> {
        // Offsets near chunk boundaries, and past the end of the string.
        let at = (0..LENGTH / CHUNK_BYTES + 3, 0usize..8)
            .prop_map(|(chunk, at)| (chunk * CHUNK_BYTES + at).saturating_sub(4));
        let value = || {
            prop_oneof![
                prop::collection::vec(any::<u8>(), 0..9),
                (0..2 * CHUNK_BYTES).prop_map(|length| vec![7; length])
            ]
        };
        let step = prop_oneof![
            4 => value().prop_map(Step::Append),
            4 => (at.clone(), value()).prop_map(|(at, value)| Step::SetRange(at, value)),
            4 => (at.clone(), any::<bool>()).prop_map(|(at, bit)| Step::SetBit(at, bit)),
            2 => (at, any::<i64>()).prop_map(|(at, delta)| Step::Add(at, delta)),
            1 => Just(Step::Set),
            2 => (1u64..9).prop_map(Step::Expire),
            1 => Just(Step::Persist),
            2 => (1u64..9).prop_map(Step::Wait),
        ];
        prop::collection::vec(step, 1..16)
    }

    proptest! {
        #[test]
        fn edits_of_long_strings_agree_with_a_model(steps in steps()) {
            let (mut model, mut expiry, mut now) = (vec![1; LENGTH], None, NOW);
            let (mut record, bytes_max) = (string(&model, 1), u64::MAX);
            let mut key_exists = true;
            for (hlc, step) in (2..).zip(steps) {
                let mut subcommands = Vec::new();
                let mut grow_to = |end: usize| model.resize(model.len().max(end), 0);
                let rmw = match &step {
                    Step::Set => {
                        (model, expiry) = (vec![2; LENGTH], None);
                        let (value, expiry) = (&model[..], ExpiryChange::Clear);
                        Rmw::Set { value, encoding: None, condition: SetCondition::Always, expiry, get: false }
                    }
                    Step::Append(value) => {
                        model.extend_from_slice(value);
                        Rmw::Append { value, bytes_max }
                    }
                    Step::SetRange(at, value) => {
                        if !value.is_empty() {
                            grow_to(at + value.len());
                            model[*at..at + value.len()].copy_from_slice(value);
                        }
                        Rmw::SetRange { offset: *at as u64, value, bytes_max }
                    }
                    Step::SetBit(at, bit) => {
                        grow_to(at + 1);
                        model[*at] = model[*at] & 0xfb | u8::from(*bit) << 2;
                        Rmw::SetBit { offset: *at as u64 * 8 + 5, bit: *bit }
                    }
                    Step::Add(at, delta) => {
                        grow_to(at + 8);
                        let old = i64::from_be_bytes(model[*at..at + 8].try_into().unwrap());
                        model[*at..at + 8].copy_from_slice(&old.wrapping_add(*delta).to_be_bytes());
                        let field = BitField { is_signed: true, bits: 64, offset: *at as u64 * 8 };
                        let overflow = Overflow::Wrap;
                        BitSubcommand { field, action: BitAction::Add, overflow, operand: *delta }.encode(&mut subcommands);
                        Rmw::BitField { subcommands: &subcommands }
                    }
                    Step::Expire(ms) => {
                        let at = UnixMillis(now.0 + ms);
                        expiry = key_exists.then_some(at);
                        Rmw::Expire { at, condition: ExpireCondition::Always }
                    }
                    Step::Persist => {
                        expiry = None;
                        Rmw::Persist
                    }
                    Step::Wait(ms) => {
                        now.0 += ms;
                        // This RMW is only a placeholder, and is not applied.
                        Rmw::Persist
                    }
                };
                if let Step::Wait(_) = step {
                    if expiry.is_some_and(|at| at <= now) {
                        (model, expiry, key_exists) = (Vec::new(), None, false);
                    }
                } else {
                    // APPEND creates the key even if the value is empty.
                    key_exists |= !model.is_empty() || matches!(step, Step::Append(_));
                    record = record_after_at(&record, &rmw, hlc, now).0;
                }
                let visible_value = record.view(now).map(|view| view.text().unwrap().into_owned());
                prop_assert!(visible_value.unwrap_or_default() == model, "after {step:?}");
                prop_assert_eq!((record.is_live(now), record.expiry(now)), (record.view(now).is_some(), expiry));
                prop_assert_eq!(record.is_live(now), key_exists);
                prop_assert!(Record::decode(record.encoded()).unwrap() == record);
                let text = record.text(now).unwrap_or_default();
                let (from, to) = (model.len() / 2, model.len().saturating_sub(1).max(model.len() / 2));
                prop_assert!(text.len() == model.len() && *text.get(from..to) == model[from..to]);
            }
        }
    }

    #[test]
    fn an_edit_of_a_long_string_writes_one_chunk() {
        let (record, bytes) =
            record_after(&string(&[1; LENGTH], 1), &Rmw::SetBit { offset: 9, bit: true }, 2);
        assert!(bytes > LENGTH, "the first edit splits the whole string into chunks");
        let (record, bytes) = record_after(&record, &Rmw::Append { value: b"x", bytes_max: u64::MAX }, 3);
        assert!((1..2 * CHUNK_BYTES).contains(&bytes), "{bytes}");
        assert_eq!(
            record_after(&record, &Rmw::SetBit { offset: 9, bit: true }, 4).1,
            0,
            "no row is written if the bit is already set"
        );
        let (extended_record, bytes) = record_after(&record, &Rmw::SetBit { offset: 1 << 32, bit: true }, 4);
        assert!(
            (1..2 * CHUNK_BYTES).contains(&bytes) && visible_value(&extended_record).len() == (1 << 29) + 1,
            "{bytes}"
        );
    }

    #[test]
    fn edits_of_a_long_string_on_both_sides_of_a_partition_survive_the_merge() {
        let rmws = [
            Rmw::SetRange { offset: 9, value: b"one", bytes_max: u64::MAX },
            Rmw::Append { value: b"other", bytes_max: u64::MAX },
            Rmw::Expire { at: UnixMillis(2_000), condition: ExpireCondition::Always },
        ];
        let unchunked = string(&[1; LENGTH], 1);
        let (chunked, _) = record_after(&unchunked, &Rmw::SetBit { offset: 0, bit: true }, 2);
        for initial_record in [unchunked, chunked.clone()] {
            let partition_records = [0, 1, 2]
                .map(|side_index| record_after(&initial_record, &rmws[side_index], 3 + side_index as u64).0);
            let merged = partition_records[0].merge(&partition_records[1]).merge(&partition_records[2]);
            assert_eq!(
                merged,
                partition_records[2].merge(&partition_records[1]).merge(&partition_records[0])
            );
            assert_eq!(
                (&visible_value(&merged)[9..12], &visible_value(&merged)[LENGTH..]),
                (&b"one"[..], &b"other"[..])
            );
            assert_eq!(
                (merged.expiry(NOW), merged.is_live(UnixMillis(2_000))),
                (Some(UnixMillis(2_000)), false)
            );
        }
        let (appended, _) = record_after(&chunked, &rmws[1], 4);
        // One side appends to the chunked string while the other side deletes it. Only the chunk that the
        // append wrote survives, and the chunks before it read as zeros.
        let deleted = Record::from_register(Version { hlc: Hlc(3), node: 1 }, None, None);
        let remaining = visible_value(&chunked.merge(&deleted).merge(&appended));
        assert!(remaining.ends_with(b"other") && remaining[..CHUNK_BYTES].iter().all(|byte| *byte == 0));
    }

    /// The rows that `rmw` writes to `record`, with timestamp `hlc`.
    fn rows_of(record: &Record, rmw: &Rmw<'_>, hlc: u64) -> Record {
        let row = apply(rmw, record, NOW, 1).unwrap().row.unwrap();
        Record::from_row(&row.to_row(KeyRef::new(0, b"k"), Version { hlc: Hlc(hlc), node: 1 }))
    }

    const APPEND: Rmw<'static> = Rmw::Append { value: b"!", bytes_max: u64::MAX };

    /// A long string of ones in each way that it can be stored: in the register, copied into chunks, and created as chunks.
    fn old_strings() -> [Record; 3] {
        let create = Rmw::SetRange { offset: 0, value: &[1; LENGTH], bytes_max: u64::MAX };
        let plain = string(&[1; LENGTH], 1);
        [plain.clone(), record_after(&plain, &APPEND, 2).0, record_after(&Record::ABSENT, &create, 2).0]
    }

    #[test]
    fn an_edit_that_is_concurrent_with_a_set_does_not_change_the_new_value() {
        for old in old_strings() {
            for length in [0, 3, LENGTH, 2 * LENGTH] {
                let value = vec![2; length];
                let merged = old.merge(&string(&value, 3)).merge(&rows_of(&old, &APPEND, 4));
                assert!(visible_value(&merged) == value, "{length}");
                let (edited, _) = record_after(&merged, &APPEND, 5);
                let late_edit = rows_of(&old, &Rmw::SetBit { offset: 0, bit: true }, 6);
                assert!(visible_value(&edited.merge(&late_edit)) == [&value[..], b"!"].concat(), "{length}");
            }
        }
    }

    #[test]
    fn a_replica_that_has_missed_a_set_does_not_mix_the_two_values() {
        let (new, _) = record_after(&string(&[2; LENGTH], 3), &APPEND, 4);
        for old in old_strings() {
            let stale = old.merge(&rows_of(&new, &APPEND, 5));
            assert!(visible_value(&stale) == visible_value(&old));
            // An edit at ONE on that replica does not damage the new value either.
            let (stale, _) = record_after(&stale, &Rmw::SetBit { offset: 0, bit: true }, 6);
            assert!(!visible_value(&stale.merge(&new)).contains(&1));
        }
    }

    #[test]
    fn a_replica_that_has_missed_an_expiry_ignores_the_edits_of_the_next_value() {
        let expire = Rmw::Expire { at: UnixMillis(2_000), condition: ExpireCondition::Always };
        let create = Rmw::SetRange { offset: 2 * LENGTH as u64, value: b"x", bytes_max: u64::MAX };
        for old in old_strings() {
            let (expired, _) = record_after(&old, &expire, 3);
            let (new, _) = record_after_at(&expired, &create, 4, UnixMillis(2_000));
            assert!(visible_value(&new) == [&[0; 2 * LENGTH][..], b"x"].concat());
            assert!(visible_value(&old.merge(&rows_of(&new, &APPEND, 5))) == visible_value(&old));
        }
    }

    #[test]
    fn a_string_that_was_created_as_chunks_is_not_copied_by_its_next_edit() {
        let [.., created] = old_strings();
        assert!(record_after(&created, &APPEND, 3).1 < 2 * CHUNK_BYTES);
    }

    #[test]
    fn setbit_at_a_large_offset_of_a_new_key_writes_one_chunk() {
        let (record, bytes) =
            record_after(&Record::ABSENT, &Rmw::SetBit { offset: u32::MAX.into(), bit: true }, 1);
        assert!((1..2 * CHUNK_BYTES).contains(&bytes));
        assert_eq!(
            (record.is_live(NOW), record.collection_kind(NOW), record.text(NOW).unwrap().len()),
            (true, None, 1 << 29)
        );
    }

    #[test]
    fn chunks_expire_with_their_string() {
        let version = |hlc| Version { hlc: Hlc(hlc), node: 1 };
        let string = Record::from_register(version(1), Some(UnixMillis(2_000)), Some(&[1; LENGTH]));
        let (chunked, _) = record_after(&string, &Rmw::SetBit { offset: 0, bit: true }, 2);
        assert_eq!((chunked.expiry(NOW), chunked.collection_kind(NOW)), (Some(UnixMillis(2_000)), None));
        let after_expiry = UnixMillis(2_000);
        assert!(!chunked.is_live(after_expiry) && chunked.view(after_expiry).is_none());
        let mut sadd_command = Vec::new();
        super::super::put_command(&mut sadd_command, b"sadd", [&b"member"[..]].into_iter());
        let row =
            |commands| apply(&Rmw::Collection { commands }, &chunked, after_expiry, 1).unwrap().row.unwrap();
        assert_eq!(row(b"").body, NewBody::Tombstone);
        for key in [&chunked, &string] {
            let row = apply(&Rmw::Collection { commands: &sadd_command }, key, after_expiry, 1)
                .unwrap()
                .row
                .unwrap();
            let set = key.merge(&Record::from_row(&row.to_row(KeyRef::new(0, b"k"), version(3))));
            let (set, _) = record_after_at(
                &set,
                &Rmw::Expire { at: UnixMillis(9_000), condition: ExpireCondition::Always },
                4,
                after_expiry,
            );
            assert_eq!(
                (set.collection_kind(after_expiry), set.expiry(after_expiry)),
                (Some(ElementKind::Set), Some(UnixMillis(9_000)))
            );
            assert!(!set.elements().unwrap().has_string() && set.text(after_expiry).is_none());
        }
    }
}
