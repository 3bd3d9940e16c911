//! Tests of each read-modify-write, including the edge cases of Redis 7.2. A property test also compares
//! sequences of read-modify-writes with a simple model of a string key.

use gyre_protocol::Reply;
use gyre_storage::{Body, Cell, Hlc, KeyRef, Record, StringEncoding, UnixMillis, Version};
use proptest::prelude::*;

use super::bitfield::{BitAction, BitField, BitSubcommand, Overflow};
use super::{
    ExpireCondition, ExpiryChange, NewBody, Rmw, RmwEffect, RmwError, RmwReply, STRING_BYTES_MAX,
    SetCondition,
};
use crate::rmw::apply;

const NOW: UnixMillis = UnixMillis(1_000);
const SOON: UnixMillis = UnixMillis(5_000);
const LATER: UnixMillis = UnixMillis(9_000);
const ACTOR: u64 = 42;

fn version(hlc: u64) -> Version {
    Version { hlc: Hlc(hlc), node: 7 }
}

fn string(value: &[u8], expiry: Option<UnixMillis>) -> Record {
    Record::from_register(version(5), expiry, Some(value))
}

fn expired() -> Record {
    string(b"7", Some(NOW))
}

/// A counter with the value 17: a register that holds 10, plus two counter cells that hold 3 and 4.
fn counter(expiry: Option<UnixMillis>) -> Record {
    let base = string(b"10", expiry);
    [(ACTOR, 3), (9, 4)].into_iter().fold(base, |record, (actor, sum)| {
        let row = gyre_storage::Row {
            key: KeyRef::new(0, b"k"),
            cell: Cell::Counter { actor },
            version: version(6),
            expiry: None,
            body: Body::Counter { base: version(5), sum },
        };
        record.merge(&Record::from_row(&row))
    })
}

fn run(rmw: Rmw<'_>, record: &Record) -> RmwEffect {
    apply(&rmw, record, NOW, ACTOR).unwrap()
}

/// Applies `rmw` and gives its row a version above all versions in `record`. Returns the new record and the
/// reply.
fn record_after(rmw: Rmw<'_>, record: &Record) -> (Record, RmwReply) {
    let effect = run(rmw, record);
    let new_version = Version { hlc: Hlc(record.newest_version().hlc.0 + 1), node: 1 };
    let merged = match &effect.row {
        Some(row) => record.merge(&Record::from_row(&row.to_row(KeyRef::new(0, b"k"), new_version))),
        None => record.clone(),
    };
    (merged, effect.reply)
}

/// The key's value and expiry as a client sees them.
fn visible(record: &Record) -> Option<(Vec<u8>, Option<UnixMillis>)> {
    Some((record.view(NOW)?.text()?.into_owned(), record.expiry(NOW)))
}

/// What [`visible`] returns for a key that has this value and expiry.
fn live(value: &[u8], expiry: Option<UnixMillis>) -> Option<(Vec<u8>, Option<UnixMillis>)> {
    Some((value.to_vec(), expiry))
}

fn bytes(value: &[u8]) -> RmwReply {
    RmwReply::Bytes(value.to_vec())
}

fn append(value: &[u8]) -> Rmw<'_> {
    Rmw::Append { value, bytes_max: STRING_BYTES_MAX }
}

fn set_range(offset: u64, value: &[u8]) -> Rmw<'_> {
    Rmw::SetRange { offset, value, bytes_max: STRING_BYTES_MAX }
}

fn set(condition: SetCondition, expiry: ExpiryChange, get: bool) -> Rmw<'static> {
    Rmw::Set { value: b"new", encoding: None, condition, expiry, get }
}

#[test]
fn set_nx_writes_only_absent_and_expired_keys() {
    let nx = set(SetCondition::Nx, ExpiryChange::Clear, false);
    for record in [Record::ABSENT, expired(), Record::from_register(version(5), None, None)] {
        let (record, reply) = record_after(nx, &record);
        assert_eq!((visible(&record), reply), (live(b"new", None), RmwReply::Done));
    }
    for record in [string(b"", None), counter(None)] {
        let effect = run(nx, &record);
        assert_eq!(effect, RmwEffect::reply_only(RmwReply::Nil));
    }
}

#[test]
fn set_xx_writes_only_live_keys() {
    let xx = set(SetCondition::Xx, ExpiryChange::At(SOON), false);
    assert_eq!(run(xx, &Record::ABSENT), RmwEffect::reply_only(RmwReply::Nil));
    assert_eq!(run(xx, &expired()), RmwEffect::reply_only(RmwReply::Nil));
    let (record, reply) = record_after(xx, &counter(None));
    assert_eq!((visible(&record), reply), (live(b"new", Some(SOON)), RmwReply::Done));
}

#[test]
fn set_with_the_get_option_returns_the_old_value_whether_or_not_it_writes() {
    let get = |condition| set(condition, ExpiryChange::Clear, true);
    let (record, reply) = record_after(get(SetCondition::Always), &string(b"old", Some(SOON)));
    assert_eq!((visible(&record), reply), (live(b"new", None), bytes(b"old")));
    assert_eq!(record_after(get(SetCondition::Always), &Record::ABSENT).1, RmwReply::Nil);
    let rejected = run(get(SetCondition::Nx), &counter(None));
    assert_eq!(rejected, RmwEffect::reply_only(bytes(b"17")));
    let (record, reply) = record_after(get(SetCondition::Nx), &Record::ABSENT);
    assert_eq!((visible(&record), reply), (live(b"new", None), RmwReply::Nil));
    assert_eq!(run(get(SetCondition::Xx), &Record::ABSENT), RmwEffect::reply_only(RmwReply::Nil));
}

#[test]
fn keepttl_keeps_a_future_expiry_but_not_one_that_has_passed() {
    let keep = set(SetCondition::Always, ExpiryChange::Keep, false);
    assert_eq!(visible(&record_after(keep, &string(b"old", Some(SOON))).0), live(b"new", Some(SOON)));
    assert_eq!(visible(&record_after(keep, &expired()).0), live(b"new", None));
}

#[test]
fn set_with_a_past_expiry_deletes_the_key() {
    let past = set(SetCondition::Always, ExpiryChange::At(NOW), false);
    let effect = run(past, &string(b"old", None));
    assert_eq!(effect.reply, RmwReply::Done);
    assert_eq!(effect.row.unwrap().body, NewBody::Tombstone);
}

#[test]
fn getdel_returns_the_value_and_deletes_the_key() {
    let (record, reply) = record_after(Rmw::GetDelete, &counter(Some(SOON)));
    assert_eq!((visible(&record), reply), (None, bytes(b"17")));
    assert_eq!(run(Rmw::GetDelete, &Record::ABSENT), RmwEffect::reply_only(RmwReply::Nil));
}

#[test]
fn getex_changes_only_the_expiry() {
    let getex = |expiry| Rmw::GetExpire { expiry };
    let (record, reply) = record_after(getex(ExpiryChange::At(SOON)), &counter(None));
    assert_eq!((visible(&record), reply), (live(b"17", Some(SOON)), bytes(b"17")));
    assert_eq!(
        visible(&record_after(getex(ExpiryChange::Clear), &string(b"v", Some(SOON))).0),
        live(b"v", None)
    );
    assert_eq!(visible(&record_after(getex(ExpiryChange::At(NOW)), &string(b"v", None)).0), None);
    assert_eq!(run(getex(ExpiryChange::Keep), &string(b"v", Some(SOON))).row, None);
    assert_eq!(run(getex(ExpiryChange::Clear), &string(b"v", None)).row, None);
    assert!(run(getex(ExpiryChange::At(SOON)), &string(b"v", Some(SOON))).row.is_some(), "WATCH must notice");
    assert_eq!(run(getex(ExpiryChange::Clear), &Record::ABSENT).reply, RmwReply::Nil);
}

#[test]
fn append_concatenates_and_keeps_the_expiry() {
    let (record, reply) = record_after(append(b"lo"), &string(b"hel", Some(SOON)));
    assert_eq!((visible(&record), reply), (live(b"hello", Some(SOON)), RmwReply::Integer(5)));
    let (record, reply) = record_after(append(b"0"), &counter(None));
    assert_eq!((visible(&record), reply), (live(b"170", None), RmwReply::Integer(3)));
    let (record, reply) = record_after(append(b""), &Record::ABSENT);
    assert_eq!((visible(&record), reply), (live(b"", None), RmwReply::Integer(0)));
}

#[test]
fn setrange_overwrites_bytes_and_pads_the_string_with_zeros() {
    let (record, reply) = record_after(set_range(6, b"Redis"), &string(b"Hello World", Some(SOON)));
    assert_eq!((visible(&record), reply), (live(b"Hello Redis", Some(SOON)), RmwReply::Integer(11)));
    let (record, reply) = record_after(set_range(2, b"x"), &Record::ABSENT);
    assert_eq!((visible(&record), reply), (live(b"\0\0x", None), RmwReply::Integer(3)));
    assert_eq!(visible(&record_after(set_range(1, b"8"), &counter(None)).0), live(b"18", None));
    for record in [Record::ABSENT, string(b"abc", None)] {
        let length = visible(&record).map_or(0, |(value, _)| value.len() as i64);
        let effect = run(set_range(u64::MAX, b""), &record);
        assert_eq!(effect, RmwEffect::reply_only(RmwReply::Integer(length)));
    }
}

#[test]
fn a_string_cannot_grow_past_bytes_max_or_the_global_limit() {
    let grow_to_five_bytes = |bytes_max| {
        let append = Rmw::Append { value: b"de", bytes_max };
        let edits = [append, Rmw::SetRange { offset: 3, value: b"de", bytes_max }];
        edits.map(|edit| apply(&edit, &string(b"abc", None), NOW, ACTOR).map(|effect| effect.reply))
    };
    assert_eq!(grow_to_five_bytes(5), [Ok(RmwReply::Integer(5)), Ok(RmwReply::Integer(5))]);
    assert_eq!(grow_to_five_bytes(4), [Err(RmwError::StringTooLong), Err(RmwError::StringTooLong)]);
    for rmw in [
        Rmw::SetRange { offset: STRING_BYTES_MAX, value: b"x", bytes_max: u64::MAX },
        set_range(u64::MAX, b"x"),
        Rmw::SetBit { offset: STRING_BYTES_MAX * 8, bit: true },
        Rmw::SetBit { offset: u64::MAX, bit: true },
    ] {
        assert_eq!(apply(&rmw, &Record::ABSENT, NOW, ACTOR), Err(RmwError::StringTooLong));
    }
}

#[test]
fn a_setbit_that_changes_no_bit_writes_no_row() {
    let effect = apply(&Rmw::SetBit { offset: 3, bit: true }, &string(b"17", None), NOW, ACTOR);
    assert!(effect.unwrap().row.is_none());
}

#[test]
fn string_encodings_match_redis() {
    let edits = [append(b""), set_range(0, b"1"), Rmw::SetBit { offset: 6, bit: true }];
    let raw = record_after(edits[1], &Record::ABSENT).0;
    for record in edits.map(|edit| record_after(edit, &string(b"17", Some(SOON))).0) {
        assert_eq!(record.encoding(NOW), Some(StringEncoding::Raw));
        for expiry_change in [Rmw::Persist, Rmw::Expire { at: LATER, condition: ExpireCondition::Always }] {
            assert_eq!(record_after(expiry_change, &record).0.encoding(NOW), Some(StringEncoding::Raw));
        }
        assert_eq!(record_after(Rmw::Add { delta: 1 }, &record).0.encoding(NOW), None);
        assert_eq!(
            record_after(Rmw::AddFloat { delta: b"1" }, &record).0.encoding(NOW),
            Some(StringEncoding::Embstr)
        );
        assert_eq!(
            record_after(set(SetCondition::Always, ExpiryChange::Keep, false), &record).0.encoding(NOW),
            None
        );
    }
    // As in Redis, an empty APPEND counts as a write, and a SETBIT that changes nothing does not.
    assert!(run(edits[0], &raw).row.is_some());
    assert!(run(Rmw::SetBit { offset: 3, bit: true }, &raw).row.is_none());
    assert_eq!(
        record_after(append(b"17"), &Record::ABSENT).0.encoding(NOW),
        None,
        "APPEND to an absent key acts like SET"
    );
}

#[test]
fn setbit_counts_from_the_most_significant_bit() {
    let bit = |offset, bit| Rmw::SetBit { offset, bit };
    let (record, reply) = record_after(bit(7, true), &Record::ABSENT);
    assert_eq!((visible(&record), reply), (live(b"\x01", None), RmwReply::Integer(0)));
    let (record, reply) = record_after(bit(7, false), &record);
    assert_eq!((visible(&record), reply), (live(b"\0", None), RmwReply::Integer(1)));
    assert_eq!(visible(&record_after(bit(17, false), &record).0), live(b"\0\0\0", None));
    assert_eq!(run(bit(3, false), &record), RmwEffect::reply_only(RmwReply::Integer(0)));
    assert_eq!(visible(&record_after(bit(6, true), &string(b"a", Some(SOON))).0), live(b"c", Some(SOON)));
}

#[test]
fn bitfield_extends_the_string_to_the_last_written_field() {
    let encode_subcommands = |specs: &[(BitAction, u64, i64)]| {
        let mut out = Vec::new();
        for (action, offset, operand) in specs {
            let field = BitField { is_signed: false, bits: 4, offset: *offset };
            BitSubcommand { field, action: *action, overflow: Overflow::Fail, operand: *operand }
                .encode(&mut out);
        }
        out
    };
    let replies = |replies| RmwReply::Replies(vec![Ok(Reply::Array(replies))]);
    let set =
        encode_subcommands(&[(BitAction::Set, 4, 1), (BitAction::Get, 90, 0), (BitAction::Set, 14, 99)]);
    let (record, reply) = record_after(Rmw::BitField { subcommands: &set }, &string(b"\xff", Some(SOON)));
    assert_eq!(reply, replies(vec![Reply::Integer(15), Reply::Integer(0), Reply::Null]));
    assert_eq!(
        visible(&record),
        live(b"\xf1\0\0", Some(SOON)),
        "the string grows even for a write that overflows"
    );
    let read = encode_subcommands(&[(BitAction::Get, 6, 0)]);
    let effect = run(Rmw::BitField { subcommands: &read }, &record);
    assert_eq!(effect, RmwEffect::reply_only(replies(vec![Reply::Integer(4)])));
    let [unchanged, undone] =
        [4, 5].map(|value| encode_subcommands(&[(BitAction::Set, 6, value), (BitAction::Set, 6, 4)]));
    assert_eq!(run(Rmw::BitField { subcommands: &unchanged }, &record).row, None);
    assert!(run(Rmw::BitField { subcommands: &undone }, &record).row.is_some());
    let out_of_range = encode_subcommands(&[(BitAction::Set, STRING_BYTES_MAX * 8 - 3, 1)]);
    let rejected = apply(&Rmw::BitField { subcommands: &out_of_range }, &Record::ABSENT, NOW, ACTOR);
    assert_eq!(rejected, Err(RmwError::StringTooLong));
}

#[test]
fn an_increment_updates_only_the_cell_of_its_actor() {
    let (record, reply) = record_after(Rmw::Add { delta: 5 }, &counter(Some(SOON)));
    assert_eq!((visible(&record), reply), (live(b"22", Some(SOON)), RmwReply::Integer(22)));
    let row = run(Rmw::Add { delta: 5 }, &counter(None)).row.unwrap();
    assert_eq!(row.cell, Cell::Counter { actor: ACTOR });
    assert_eq!(row.body, NewBody::Counter { base: version(5), sum: 8 });
}

#[test]
fn a_new_counter_cell_is_based_on_the_current_register() {
    for (record, base) in [
        (Record::ABSENT, Version::ZERO),
        (Record::from_register(version(5), None, None), version(5)),
        (string(b"0", None), version(5)),
        (counter(None).merge(&Record::from_register(version(8), None, Some(b"0"))), version(8)),
    ] {
        let row = run(Rmw::Add { delta: -2 }, &record).row.unwrap();
        assert_eq!(row.body, NewBody::Counter { base, sum: -2 });
        assert_eq!(record_after(Rmw::Add { delta: -2 }, &record).1, RmwReply::Integer(-2));
    }
}

#[test]
fn incrementing_an_expired_key_writes_a_new_register() {
    let (record, reply) = record_after(Rmw::Add { delta: 3 }, &expired());
    assert_eq!((visible(&record), reply), (live(b"3", None), RmwReply::Integer(3)));
    assert_eq!(run(Rmw::Add { delta: 3 }, &expired()).row.unwrap().cell, Cell::Register);
}

#[test]
fn an_increment_fails_on_a_non_integer_or_on_overflow() {
    let add = |record: &Record, delta| apply(&Rmw::Add { delta }, record, NOW, ACTOR);
    for text in [&b"abc"[..], b"", b" 1", b"1.0", b"9223372036854775808"] {
        assert_eq!(add(&string(text, None), 1), Err(RmwError::NotAnInteger));
    }
    assert_eq!(add(&string(b"9223372036854775807", None), 1), Err(RmwError::Overflow));
    assert_eq!(add(&string(b"-9223372036854775808", None), -1), Err(RmwError::Overflow));
    assert!(add(&string(b"9223372036854775806", None), 1).is_ok());
}

#[test]
fn incrbyfloat_writes_text_and_keeps_the_expiry() {
    let add = |delta| Rmw::AddFloat { delta };
    let (record, reply) = record_after(add(b"0.1"), &string(b"10.50", Some(SOON)));
    assert_eq!((visible(&record), reply), (live(b"10.6", Some(SOON)), bytes(b"10.6")));
    assert_eq!(record_after(add(b"0.5"), &counter(None)).1, bytes(b"17.5"));
    assert_eq!(record_after(add(b"5.0e3"), &Record::ABSENT).1, bytes(b"5000"));
    let error_of = |record: &Record, delta| apply(&Rmw::AddFloat { delta }, record, NOW, ACTOR).unwrap_err();
    assert_eq!(error_of(&string(b"abc", None), b"1"), RmwError::NotAFloat);
    assert_eq!(error_of(&string(b"", None), b"1"), RmwError::NotAFloat);
    assert_eq!(error_of(&Record::ABSENT, b"1 "), RmwError::NotAFloat);
    assert_eq!(error_of(&Record::ABSENT, b"inf"), RmwError::NotFinite);
}

#[test]
fn delete_reports_whether_the_key_existed() {
    for record in [string(b"v", None), counter(Some(SOON))] {
        let (record, reply) = record_after(Rmw::Delete, &record);
        assert_eq!((visible(&record), reply), (None, RmwReply::Integer(1)));
    }
    for record in [Record::ABSENT, expired(), Record::from_register(version(5), None, None)] {
        let effect = run(Rmw::Delete, &record);
        assert_eq!(effect, RmwEffect::reply_only(RmwReply::Integer(0)));
    }
}

#[test]
fn rmws_that_name_no_elements_see_a_string_whose_elements_a_projection_omits() {
    let mut patch = gyre_storage::Patch::default();
    patch.put(gyre_storage::ElementId { kind: gyre_storage::ElementKind::Sketch, raw: 1 }, b"", b"sketch");
    let row = super::row_from_patch(patch);
    let (store, key) = (gyre_storage::Store::in_memory(), KeyRef::new(0, b"k"));
    let mut batch = store.batch();
    batch.push(&row.to_row(key, version(1)));
    store.commit(&mut batch).unwrap();
    let projection = store.read(key.with_projection(gyre_storage::Projection::NO_ELEMENTS)).unwrap();
    assert_eq!(run(Rmw::Delete, &projection).reply, RmwReply::Integer(1));
    assert_eq!(run(set(SetCondition::Nx, ExpiryChange::Keep, false), &projection).reply, RmwReply::Nil);
    assert_eq!(run(set(SetCondition::Xx, ExpiryChange::Keep, false), &projection).reply, RmwReply::Done);
}

#[test]
fn a_conditional_delete_does_nothing_if_the_version_or_value_has_changed() {
    let delete_if_version = |hlc| Rmw::DeleteIfVersion { version: version(hlc) };
    assert_eq!(run(delete_if_version(5), &counter(None)).reply, RmwReply::Integer(0));
    assert_eq!(visible(&record_after(delete_if_version(6), &counter(None)).0), None);
    assert_eq!(run(delete_if_version(6), &Record::ABSENT).reply, RmwReply::Integer(0));
    let delete_if_equal = |value| Rmw::DeleteIfEqual { value };
    assert_eq!(visible(&record_after(delete_if_equal(b"17"), &counter(None)).0), None);
    assert_eq!(run(delete_if_equal(b"16"), &counter(None)), RmwEffect::reply_only(RmwReply::Integer(0)));
    assert_eq!(run(delete_if_equal(b""), &Record::ABSENT).reply, RmwReply::Integer(0));
}

/// Each case lists the current expiry and the conditions under which an EXPIRE that sets the expiry to `SOON`
/// succeeds.
#[test]
fn expire_honors_its_conditions() {
    use ExpireCondition::{Always, Gt, Lt, Nx, Xx, XxLt};
    let sooner = Some(UnixMillis(4_000));
    for (current, allowed) in [
        (None, vec![Always, Nx, Lt]),
        (sooner, vec![Always, Xx, Gt]),
        (Some(SOON), vec![Always, Xx]),
        (Some(LATER), vec![Always, Xx, Lt, XxLt]),
    ] {
        for condition in [Always, Nx, Xx, Gt, Lt, XxLt] {
            let (record, reply) = record_after(Rmw::Expire { at: SOON, condition }, &string(b"v", current));
            let is_satisfied = allowed.contains(&condition);
            assert_eq!(reply, RmwReply::Integer(i64::from(is_satisfied)), "{current:?} {condition:?}");
            assert_eq!(visible(&record), live(b"v", if is_satisfied { Some(SOON) } else { current }));
        }
    }
}

#[test]
fn expire_deletes_the_key_if_the_time_has_passed_and_ignores_an_absent_key() {
    let expire = |at| Rmw::Expire { at, condition: ExpireCondition::Always };
    let (record, reply) = record_after(expire(NOW), &string(b"v", None));
    assert_eq!((visible(&record), reply), (None, RmwReply::Integer(1)));
    assert_eq!(run(expire(SOON), &Record::ABSENT), RmwEffect::reply_only(RmwReply::Integer(0)));
    assert_eq!(visible(&record_after(expire(SOON), &counter(None)).0), live(b"17", Some(SOON)));
}

#[test]
fn persist_removes_an_expiry_and_does_nothing_if_there_is_none() {
    let (record, reply) = record_after(Rmw::Persist, &counter(Some(SOON)));
    assert_eq!((visible(&record), reply), (live(b"17", None), RmwReply::Integer(1)));
    for record in [record, Record::ABSENT, expired()] {
        assert_eq!(run(Rmw::Persist, &record), RmwEffect::reply_only(RmwReply::Integer(0)));
    }
}

fn any_value() -> impl Strategy<Value = Vec<u8>> {
    prop_oneof![
        prop::collection::vec(any::<u8>(), 0..20),
        any::<i64>().prop_map(|number| number.to_string().into_bytes()),
        (-100i64..100).prop_map(|number| number.to_string().into_bytes()),
    ]
}

fn any_expiry() -> impl Strategy<Value = ExpiryChange> {
    prop_oneof![
        Just(ExpiryChange::Keep),
        Just(ExpiryChange::Clear),
        (0u64..3_000).prop_map(|at| ExpiryChange::At(UnixMillis(at))),
    ]
}

/// Builds the RMW variant that `kind` selects, and fills its fields from the other arguments.
fn build_rmw(kind: u8, value: &[u8], number: i64, expiry: ExpiryChange, get: bool) -> Rmw<'_> {
    let magnitude = number.unsigned_abs();
    let condition = [SetCondition::Always, SetCondition::Nx, SetCondition::Xx][(magnitude % 3) as usize];
    match kind % 13 {
        0 => {
            let encoding =
                [None, Some(StringEncoding::Embstr), Some(StringEncoding::Raw)][(magnitude % 5 % 3) as usize];
            Rmw::Set { value, encoding, condition, expiry, get }
        }
        1 => Rmw::GetDelete,
        2 => Rmw::GetExpire { expiry },
        3 => append(value),
        4 => set_range(magnitude % 50, value),
        5 => Rmw::SetBit { offset: magnitude % 200, bit: get },
        6 => Rmw::Add { delta: number },
        7 => Rmw::AddFloat { delta: value },
        8 => Rmw::Delete,
        9 => Rmw::DeleteIfVersion { version: version(magnitude) },
        10 if get => {
            Rmw::SetIfVersion { version: version(magnitude), value, expiry: Some(UnixMillis(magnitude)) }
        }
        10 => Rmw::DeleteIfEqual { value },
        11 => {
            use ExpireCondition::{Always, Gt, Lt, Nx, Xx, XxLt};
            let condition = [Always, Nx, Xx, Gt, Lt, XxLt][(magnitude % 6) as usize];
            Rmw::Expire { at: UnixMillis(magnitude % 3_000), condition }
        }
        _ => Rmw::Persist,
    }
}

proptest! {
    #[test]
    fn encoded_rmws_round_trip(
        kind in any::<u8>(), value in any_value(), number in any::<i64>(), expiry in any_expiry(), get in any::<bool>(),
    ) {
        let rmw = build_rmw(kind, &value, number, expiry, get);
        let mut wire = Vec::new();
        rmw.encode(&mut wire);
        prop_assert_eq!(Rmw::decode(&wire), Ok(rmw));
    }

    #[test]
    fn encoded_replies_round_trip(value in any_value(), number in any::<i64>()) {
        for reply in [RmwReply::Done, RmwReply::Nil, RmwReply::Integer(number), RmwReply::Bytes(value)] {
            let mut wire = Vec::new();
            reply.encode(&mut wire);
            prop_assert_eq!(RmwReply::decode(&wire), Ok(reply));
        }
    }

    #[test]
    fn arbitrary_bytes_are_rejected_or_round_trip(bytes in prop::collection::vec(any::<u8>(), 0..40)) {
        let mut wire = Vec::new();
        if let Ok(rmw) = Rmw::decode(&bytes) {
            rmw.encode(&mut wire);
            prop_assert_eq!(&wire, &bytes);
        }
        wire.clear();
        if let Ok(reply) = RmwReply::decode(&bytes) {
            reply.encode(&mut wire);
            prop_assert_eq!(&wire, &bytes);
        }
        for code in bytes {
            if let Ok(error) = RmwError::from_code(code) {
                prop_assert_eq!(error as u8, code);
            }
        }
    }

    /// After each RMW of a random sequence, clients see the same value and expiry as in a model that stores
    /// the key as an optional string with an expiry.
    #[test]
    fn sequences_of_rmws_match_a_model_of_a_string(
        steps in prop::collection::vec((any::<u8>(), any_value(), -500i64..500, any_expiry(), any::<bool>()), 1..30),
    ) {
        let mut record = Record::ABSENT;
        let mut model: Option<(Vec<u8>, Option<UnixMillis>)> = None;
        for (kind, value, number, expiry, get) in steps {
            let rmw = build_rmw(kind, &value, number, expiry, get);
            if let Ok(effect) = apply(&rmw, &record, NOW, ACTOR) {
                model = model_after(model, &rmw, &effect.reply);
                record = record_after(rmw, &record).0;
            }
            prop_assert_eq!(visible(&record), model.clone(), "after {:?}", rmw);
        }
    }
}

type ModelValue = Option<(Vec<u8>, Option<UnixMillis>)>;

/// The model's state after `rmw`. For some conditional RMWs, `reply` shows whether the condition held.
fn model_after(old: ModelValue, rmw: &Rmw<'_>, reply: &RmwReply) -> ModelValue {
    let old_expiry = old.as_ref().and_then(|(_, expiry)| *expiry);
    let new_expiry = |change: ExpiryChange| match change {
        ExpiryChange::Keep => old_expiry,
        ExpiryChange::Clear => None,
        ExpiryChange::At(at) => Some(at),
    };
    let text = || old.clone().map(|(value, _)| value).unwrap_or_default();
    let padded = |length: usize| {
        let mut text = text();
        text.resize(text.len().max(length), 0);
        text
    };
    let succeeded = *reply == RmwReply::Integer(1);
    let new = match *rmw {
        Rmw::Set { value, condition, expiry, .. } => {
            let is_satisfied = match condition {
                SetCondition::Always => true,
                SetCondition::Nx => old.is_none(),
                SetCondition::Xx => old.is_some(),
            };
            if is_satisfied { Some((value.to_vec(), new_expiry(expiry))) } else { old.clone() }
        }
        Rmw::GetDelete => None,
        Rmw::GetExpire { expiry } => old.clone().map(|(value, _)| (value, new_expiry(expiry))),
        Rmw::Append { value, .. } => Some(([&text(), value].concat(), old_expiry)),
        Rmw::SetRange { value: b"", .. } => old.clone(),
        Rmw::SetRange { offset, value, .. } => {
            let mut text = padded(offset as usize + value.len());
            text[offset as usize..offset as usize + value.len()].copy_from_slice(value);
            Some((text, old_expiry))
        }
        Rmw::SetBit { offset, bit } => {
            let mut text = padded(offset as usize / 8 + 1);
            let mask = 128 >> (offset % 8);
            let byte = &mut text[offset as usize / 8];
            *byte = if bit { *byte | mask } else { *byte & !mask };
            Some((text, old_expiry))
        }
        Rmw::Add { delta } => {
            let start: i64 =
                if old.is_some() { String::from_utf8(text()).unwrap().parse().unwrap() } else { 0 };
            Some(((start + delta).to_string().into_bytes(), old_expiry))
        }
        Rmw::AddFloat { .. } => {
            let RmwReply::Bytes(sum) = reply else { panic!("INCRBYFLOAT must reply with text") };
            Some((sum.clone(), old_expiry))
        }
        Rmw::Delete => None,
        Rmw::DeleteIfVersion { .. } => old.clone().filter(|_| !succeeded),
        Rmw::SetIfVersion { value, expiry, .. } if *reply == RmwReply::Done => Some((value.to_vec(), expiry)),
        Rmw::SetIfVersion { .. } => old.clone(),
        Rmw::DeleteIfEqual { value } => old.clone().filter(|(old, _)| old != value),
        Rmw::Expire { at, .. } if succeeded => old.clone().map(|(value, _)| (value, Some(at))),
        Rmw::Expire { .. } => old.clone(),
        Rmw::Persist => old.clone().map(|(value, _)| (value, None)),
        Rmw::SetSibling { .. } | Rmw::DeleteSiblings { .. } => {
            unreachable!("siblings have a separate model")
        }
        Rmw::Collection { .. } | Rmw::Chain { .. } | Rmw::BitField { .. } => {
            unreachable!("collections, chains and bit fields have separate models")
        }
    };
    new.filter(|(_, expiry)| expiry.is_none_or(|at| at > NOW))
}

#[test]
fn the_variant_of_a_collection_error_does_not_depend_on_its_text() {
    use crate::CommandError::{InvalidOptions, Text};
    let errors = [RmwError::WrongType.into(), InvalidOptions, Text(RmwError::WrongType.to_string().into())];
    let (reply, mut bytes) = (RmwReply::Replies(errors.map(Err).into()), Vec::new());
    reply.encode(&mut bytes);
    assert_eq!(RmwReply::decode(&bytes), Ok(reply));
}
