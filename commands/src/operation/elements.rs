//! RMWs on collections. This module turns the changes that collection commands have made into
//! one row. That row is a [`Patch`], which carries all changed elements. The module also handles commands
//! that accept any type of key, such as DEL and EXPIRE, when the key is a collection.
//!
//! PFADD runs here too, because each actor's additions to a HyperLogLog are stored as one element of the key.
//! That element is called a *sketch*.

use gyre_storage::{ElementId, ElementKind, Elements, Patch, Record, UnixMillis, varint};

use super::{NewRow, Rmw, RmwEffect, RmwError, RmwReply, SetCondition, expiry, row_from_patch};
use crate::CommandEnv;
use crate::key_view::KeyView;

/// An initial buffer capacity that is enough for most commands.
const TYPICAL_COMMAND_BYTES: usize = 128;

/// Encodes a command for [`Rmw::Collection`] and appends it to `out`. `arguments` excludes the key.
pub fn put_command<'a>(
    out: &mut Vec<u8>,
    name: &'a [u8],
    arguments: impl ExactSizeIterator<Item = &'a [u8]>,
) {
    out.reserve(TYPICAL_COMMAND_BYTES);
    varint::put(out, arguments.len() as u64 + 1);
    for arg in std::iter::once(name).chain(arguments) {
        varint::put(out, arg.len() as u64);
        out.extend_from_slice(arg);
    }
}

/// Creates a view of the key in `record`. Collection commands read the key through the view, and buffer their
/// changes in it.
pub fn key_view(record: &Record, now: UnixMillis, actor: u64) -> KeyView {
    let is_collection = record.collection_kind(now).is_some();
    let string = (!is_collection && record.is_live(now)).then(|| record.clone());
    let is_needed =
        |elements: &&Elements| is_collection || string.is_some() && elements.len(ElementKind::Sketch) > 0;
    // The totals of removed counters must not count toward new ones.
    let has_totals = |elements: &&Elements| {
        elements.len(ElementKind::Increments) > 0
            && string.is_none()
            && elements.kind().is_none()
            && elements.expiry().is_none()
    };
    let elements = record.elements().filter(|elements| is_needed(elements) || has_totals(elements));
    let random_seed = record.newest_version().hlc.0 ^ now.0.rotate_left(32) ^ actor;
    let env = CommandEnv { now, actor, random_seed };
    KeyView::new(elements.cloned().unwrap_or_default(), string, env)
}

/// The row that applies the changes in `key_view` to `record`, or `None` if there is nothing to write. If
/// the view has no changes but the key has expired and still has elements, the row is a tombstone.
pub(crate) fn row_from_key_view(record: &Record, key_view: KeyView, now: UnixMillis) -> Option<NewRow> {
    if record.has_siblings() && key_view.has_changed_sketch() {
        // A HyperLogLog that is one of several siblings cannot be updated in place, so its whole value is
        // written to a new register row.
        let merged_sketch = key_view.sketch().ok().flatten().unwrap_or_default();
        return Some(NewRow::register(merged_sketch.into_compact_bytes(), None, record.expiry(now), now));
    }
    let mut patch = key_view.into_patch();
    if patch.is_empty() {
        return has_expired_elements(record, now).then(NewRow::tombstone);
    }
    if record.has_implicitly_deleted_rows(now) {
        clear_expired(&mut patch, record);
    }
    Some(row_from_patch(patch))
}

/// Whether the key has expired at `now` but still has elements. The expiry sweeper or the next command on the
/// collection then writes a tombstone.
pub fn has_expired_elements(record: &Record, now: UnixMillis) -> bool {
    // Nothing has expired at time 0, so `is_live` at that time tells whether the key had a value.
    let had_value = |elements: &Elements| elements.has_string() || record.is_live(UnixMillis(0));
    record.elements().is_some_and(had_value) && !record.is_live(now)
}

/// Whether the key is an expired collection whose elements are too many for [`clear_expired`].
pub(crate) fn is_large_and_expired(record: &Record, now: UnixMillis) -> bool {
    let is_large = |elements: &Elements| {
        let kinds = elements.kind().into_iter().chain([ElementKind::StreamEntry]);
        kinds.map(|kind| elements.len(kind)).sum::<usize>() > elements.inline_removals_max()
    };
    record.elements().is_some_and(is_large) && has_expired_elements(record, now)
}

/// Extends `patch` to delete the old contents of `record` and to clear the record's expiry. This is needed if
/// the key has ceased to exist without a tombstone, usually because it has expired. The elements that `patch`
/// adds then form a new value, to which the old expiry does not apply.
pub(super) fn clear_expired(patch: &mut Patch, record: &Record) {
    let changed_ids = patch.ids();
    let old_ids = record.elements().into_iter().flat_map(Elements::ids);
    let should_delete =
        |element_id: &ElementId| *element_id != ElementId::REWRITTEN && !changed_ids.contains(element_id);
    old_ids.filter(should_delete).for_each(|element_id| patch.delete(element_id));
    if !changed_ids.contains(&ElementId::EXPIRY) {
        patch.set_expiry(None);
    }
    // Mark the expired value in the register and the counter cells as obsolete.
    if (record.register().is_some() || record.has_counters()) && !changed_ids.contains(&ElementId::REWRITTEN)
    {
        patch.put(ElementId::REWRITTEN, b"", b"");
    }
}

/// Computes the effect of `rmw` on a key that is a collection at `now`. Also handles EXPIRE and PERSIST on a
/// string longer than [`expiry::EXPIRY_REWRITE_BYTES_MAX`], because the expiry of such a string is written in
/// a separate row, like the expiry of a collection.
pub(super) fn apply(rmw: &Rmw<'_>, record: &Record, now: UnixMillis) -> Result<RmwEffect, RmwError> {
    let current_expiry = record.expiry(now);
    let is_unchanged_since = |version| record.newest_version() <= version;
    Ok(match *rmw {
        Rmw::Set { get: false, condition: SetCondition::Nx, .. } => RmwEffect::reply_only(RmwReply::Nil),
        Rmw::Set { get: false, value, encoding, expiry, .. } => {
            let expiry = expiry.apply(current_expiry);
            RmwEffect::write(NewRow::register(value.to_vec(), encoding, expiry, now), RmwReply::Done)
        }
        Rmw::SetIfVersion { version, value, expiry } => {
            super::set::set_if(is_unchanged_since(version), now, value, expiry)
        }
        Rmw::Delete => super::set::delete_if(true),
        Rmw::DeleteIfVersion { version } => super::set::delete_if(is_unchanged_since(version)),
        Rmw::DeleteIfEqual { .. } => RmwEffect::reply_only(RmwReply::Integer(0)),
        Rmw::Expire { at, condition } if !expiry::is_satisfied(condition, current_expiry, at) => {
            RmwEffect::reply_only(RmwReply::Integer(0))
        }
        Rmw::Expire { at, .. } if at <= now => super::set::delete_if(true),
        Rmw::Expire { at, .. } => RmwEffect::write(expiry::expiry_row(Some(at)), RmwReply::Integer(1)),
        Rmw::Persist if current_expiry.is_none() => RmwEffect::reply_only(RmwReply::Integer(0)),
        Rmw::Persist => RmwEffect::write(expiry::expiry_row(None), RmwReply::Integer(1)),
        _ => return Err(RmwError::WrongType),
    })
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use crate::error::CommandError;
    use crate::rmw::UNKNOWN_COMMAND;
    use gyre_protocol::Reply;
    use gyre_storage::siblings::Dot;
    use gyre_storage::{Hlc, KeyRef, ValueView, Version, parse_integer};
    use proptest::prelude::*;

    use super::super::context::CausalContext;
    use super::super::{ExpireCondition, apply_in_context};
    use super::*;
    use crate::operation::ExpiryChange;
    use crate::rmw::apply;

    #[derive(Clone, Copy, Debug)]
    enum Step {
        Add(u8),
        Remove(u8),
        Push(u8),
        Set,
        Append,
        Increment,
        /// VC.SET with a context that covers all siblings. The number is the TTL, in milliseconds.
        SetSibling(u64),
        DeleteSiblings,
        Delete,
        Expire(u64),
        Persist,
        Wait(u64),
        /// An empty command list, which the primary runs to delete an expired key.
        DeleteIfExpired,
    }

    #[derive(Clone, Debug, PartialEq)]
    enum Value {
        /// A string, with its integer value if it has one.
        String(Option<i64>),
        Set(BTreeSet<u8>),
        List(Vec<u8>),
    }

    fn steps() -> impl Strategy<Value = Vec<Step>> {
        // With few distinct members, the set often becomes empty.
        prop_oneof![steps_with(2), steps_with(5)]
    }

    fn steps_with(members: u8) -> impl Strategy<Value = Vec<Step>> {
        let step = prop_oneof![
            5 => (0..members).prop_map(Step::Add),
            5 => (0..members).prop_map(Step::Remove),
            1 => (0u8..5).prop_map(Step::Push),
            3 => Just(Step::Increment),
            1 => (1u64..40).prop_map(Step::SetSibling),
            2 => Just(Step::DeleteSiblings),
            1 => Just(Step::Set),
            1 => Just(Step::Append),
            1 => Just(Step::Delete),
            3 => (1u64..20).prop_map(Step::Expire),
            1 => Just(Step::Persist),
            3 => (1u64..20).prop_map(Step::Wait),
            1 => Just(Step::DeleteIfExpired),
        ];
        prop::collection::vec(step, 0..60)
    }

    fn apply_step(step: Step, record: &Record, now: UnixMillis, dot: Dot) -> Result<RmwEffect, RmwError> {
        let command = |name: &[u8], member: u8| {
            let mut commands = Vec::new();
            put_command(&mut commands, name, [&[member][..]].into_iter());
            let effect = apply(&Rmw::Collection { commands: &commands }, record, now, dot.actor)?;
            let is_rejected = effect.reply == RmwReply::Replies(vec![Err(CommandError::WRONG_TYPE)]);
            if is_rejected { Err(RmwError::WrongType) } else { Ok(effect) }
        };
        let (no_expiry, context) = (ExpiryChange::Clear, &mut Vec::new());
        CausalContext::of(record).encode(context);
        match step {
            Step::Add(member) => command(b"SADD", member),
            Step::Remove(member) => command(b"srem", member),
            Step::Push(member) => command(b"rpush", member),
            Step::Set => {
                let condition = SetCondition::Always;
                apply(
                    &Rmw::Set { value: b"5", encoding: None, condition, expiry: no_expiry, get: false },
                    record,
                    now,
                    1,
                )
            }
            Step::Append => apply(&Rmw::Append { value: b"x", bytes_max: 9_999 }, record, now, 1),
            Step::Increment => apply(&Rmw::Add { delta: 1 }, record, now, dot.actor),
            Step::SetSibling(ms) => {
                let expiry = Some(UnixMillis(now.0 + ms));
                apply_in_context(&Rmw::SetSibling { context, value: b"7", expiry }, record, now, dot)
            }
            Step::DeleteSiblings => apply_in_context(&Rmw::DeleteSiblings { context }, record, now, dot),
            Step::Delete => apply(&Rmw::Delete, record, now, 1),
            Step::Expire(ms) => {
                let (at, condition) = (UnixMillis(now.0 + ms), ExpireCondition::Always);
                apply(&Rmw::Expire { at, condition }, record, now, 1)
            }
            Step::Persist => apply(&Rmw::Persist, record, now, 1),
            Step::Wait(_) => Ok(RmwEffect::reply_only(RmwReply::Nil)),
            Step::DeleteIfExpired => apply(&Rmw::Collection { commands: &[] }, record, now, 1),
        }
    }

    /// The key's expected value and expiry after `step` runs at `now`. `old` is the key's value and expiry
    /// before the step. Returns `Some(None)` if the key does not exist afterward, and `None` if the step must
    /// fail.
    fn expected_state(
        old: Option<(Value, Option<u64>)>,
        step: Step,
        now: u64,
    ) -> Option<Option<(Value, Option<u64>)>> {
        let expiry = old.as_ref().and_then(|(_, expiry)| *expiry);
        let value = old.map(|(value, _)| value);
        let new = match (step, value) {
            (Step::Delete, _) | (Step::DeleteSiblings, None | Some(Value::String(_))) => None,
            (Step::SetSibling(ms), None | Some(Value::String(_))) => {
                return Some(Some((Value::String(Some(7)), Some(now + ms))));
            }
            (Step::Set, _) => return Some(Some((Value::String(Some(5)), None))),
            (Step::Expire(ms), value) => return Some(value.map(|value| (value, Some(now + ms)))),
            (Step::Persist, value) => return Some(value.map(|value| (value, None))),
            (Step::Add(member), None) => Some(Value::Set([member].into())),
            (Step::Add(member), Some(Value::Set(mut set))) => {
                set.insert(member);
                Some(Value::Set(set))
            }
            (Step::Remove(_), None) => None,
            (Step::Remove(member), Some(Value::Set(mut set))) => {
                set.remove(&member);
                Some(Value::Set(set)).filter(|value| *value != Value::Set(BTreeSet::new()))
            }
            (Step::Push(member), None) => Some(Value::List(vec![member])),
            (Step::Push(member), Some(Value::List(mut list))) => {
                list.push(member);
                Some(Value::List(list))
            }
            (Step::Append, None | Some(Value::String(_))) => Some(Value::String(None)),
            (Step::Increment, None) => Some(Value::String(Some(1))),
            (Step::Increment, Some(Value::String(Some(number)))) => Some(Value::String(Some(number + 1))),
            (Step::Wait(_) | Step::DeleteIfExpired, value) => value,
            _ => return None,
        };
        Some(new.map(|value| (value, expiry)))
    }

    fn visible_state(record: &Record, now: UnixMillis) -> Option<(Value, Option<u64>)> {
        let names = |kind| record.elements().into_iter().flat_map(move |elements| elements.iter(kind, 0));
        let value = match record.view(now)? {
            ValueView::Elements(ElementKind::Set) => {
                Value::Set(names(ElementKind::Set).map(|member| member.name()[0]).collect())
            }
            ValueView::Elements(ElementKind::List) => {
                Value::List(names(ElementKind::List).map(|item| item.value()[0]).collect())
            }
            ValueView::Elements(kind) => panic!("{kind:?}"),
            string => Value::String(parse_integer(&string.text()?)),
        };
        Some((value, record.expiry(now).map(|at| at.0)))
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(5_000))]

        #[test]
        fn commands_on_strings_sets_and_lists_agree_with_a_model(steps in steps()) {
            let (mut record, mut model, mut now) = (Record::ABSENT, None, 1_000);
            for (step_index, step) in steps.into_iter().enumerate() {
                let version = Version { hlc: Hlc(step_index as u64 + 1), node: 1 };
                let result = apply_step(step, &record, UnixMillis(now), Dot { timestamp: version.hlc.0, actor: 1 });
                match expected_state(model.clone(), step, now) {
                    None => {
                        let is_non_integer_string = matches!((step, &model), (Step::Increment, Some((Value::String(_), _))));
                        let error = if is_non_integer_string { RmwError::NotAnInteger } else { RmwError::WrongType };
                        prop_assert_eq!(result, Err(error), "{:?} of {:?}", step, model);
                    }
                    Some(new) => {
                        if let Some(row) = result.unwrap().row {
                            record = record.merge(&Record::from_row(&row.to_row(KeyRef::new(0, b"k"), version)));
                        }
                        model = new;
                    }
                }
                if let Step::Wait(ms) = step {
                    now += ms;
                    model = model.filter(|(_, expiry)| expiry.is_none_or(|at| at > now));
                }
                prop_assert_eq!(visible_state(&record, UnixMillis(now)), model.clone(), "after {:?}", step);
                prop_assert_eq!(record.is_live(UnixMillis(now)), model.is_some(), "after {:?}", step);
                if let (Step::DeleteIfExpired, None) = (step, &model) {
                    prop_assert!(record.elements().is_none_or(|elements| elements.kind().is_none()));
                }
            }
        }

        #[test]
        fn is_live_and_kind_agree_with_the_visible_value_after_concurrent_writes(
            steps in steps(), replica_choices in any::<u64>(), merge_masks in any::<[u64; 2]>(),
        ) {
            let (mut records, mut now) = ([Record::ABSENT, Record::ABSENT], UnixMillis(1_000));
            for (step_index, step) in (0..).zip(steps) {
                // Bit `step_index` of `replica_choices` selects which of the two replicas runs this step.
                let replica = replica_choices >> step_index & 1;
                let (version, record) = (Version { hlc: Hlc(step_index + 1), node: replica + 1 }, &mut records[usize::from(replica == 1)]);
                let dot = Dot { timestamp: version.hlc.0, actor: version.node };
                if let Ok(RmwEffect { row: Some(row), .. }) = apply_step(step, record, now, dot) {
                    *record = record.merge(&Record::from_row(&row.to_row(KeyRef::new(0, b"k"), version)));
                }
                now.0 += if let Step::Wait(ms) = step { ms } else { 0 };
                let merged = records[0].merge(&records[1]);
                let kind = merged.view(now).and_then(|view| if let ValueView::Elements(kind) = view { Some(kind) } else { None });
                prop_assert_eq!((merged.is_live(now), merged.collection_kind(now)), (merged.view(now).is_some(), kind));
                // The replicas exchange their rows after a step if its bit is set in both `merge_masks`,
                // which is the case for a quarter of the steps on average.
                if (merge_masks[0] & merge_masks[1]) >> step_index & 1 == 1 {
                    records = [merged.clone(), merged];
                }
            }
        }
    }

    fn pfadd(
        record: &Record,
        elements: &[&[u8]],
        actor: u64,
        hlc: u64,
        now: UnixMillis,
    ) -> (Record, RmwReply) {
        let mut commands = Vec::new();
        put_command(&mut commands, b"pfadd", elements.iter().copied());
        let effect = apply(&Rmw::Collection { commands: &commands }, record, now, actor).unwrap();
        let version = Version { hlc: Hlc(hlc), node: actor };
        let row = effect.row.map(|row| Record::from_row(&row.to_row(KeyRef::new(0, b"k"), version)));
        (record.merge(&row.unwrap_or_default()), effect.reply)
    }

    fn cardinality(record: &Record, now: UnixMillis) -> u64 {
        let string = record.view(now).map(|view| view.text().unwrap().into_owned());
        crate::hyperloglog::count(&string.iter().map(Vec::as_slice).collect::<Vec<_>>()).unwrap()
    }

    fn integer(number: i64) -> RmwReply {
        RmwReply::Replies(vec![Ok(Reply::Integer(number))])
    }

    #[test]
    fn concurrent_additions_to_a_hyperloglog_are_all_counted() {
        let now = UnixMillis(1_000);
        // Two actors create the key concurrently.
        let (first_replica, reply) = pfadd(&Record::ABSENT, &[b"a", b"b"], 1, 5, now);
        assert_eq!(
            (reply, first_replica.is_live(now), first_replica.collection_kind(now)),
            (integer(1), true, None)
        );
        let (second_replica, _) = pfadd(&Record::ABSENT, &[b"b", b"c"], 2, 6, now);
        let both = first_replica.merge(&second_replica);
        assert_eq!((cardinality(&first_replica, now), cardinality(&both, now)), (2, 3));
        assert_eq!(pfadd(&both, &[b"a", b"c"], 3, 7, now), (both.clone(), integer(0)));
        // A SET that writes back the merged HyperLogLog keeps all counted items, and a later PFADD adds to
        // them.
        let string = both.view(now).unwrap().text().unwrap().into_owned();
        let set =
            Record::from_register(Version { hlc: Hlc(8), node: 1 }, Some(UnixMillis(2_000)), Some(&string));
        let (extended, _) = pfadd(&both.merge(&set), &[b"d"], 1, 9, now);
        assert_eq!((cardinality(&extended, now), extended.expiry(now)), (4, Some(UnixMillis(2_000))));
        // After the key has expired, PFADD starts a new HyperLogLog.
        let (recreated, reply) = pfadd(&extended, &[b"e"], 1, 10, UnixMillis(2_000));
        assert_eq!(
            (reply, cardinality(&recreated, UnixMillis(2_000)), recreated.expiry(now)),
            (integer(1), 1, None)
        );
        // An expiry that is set on only one of the two replicas applies to the merged value.
        let expire = Rmw::Expire { at: UnixMillis(3_000), condition: ExpireCondition::Always };
        let row = apply(&expire, &first_replica, now, 1).unwrap().row.unwrap();
        let version = Version { hlc: Hlc(9), node: 1 };
        let merged = first_replica
            .merge(&Record::from_row(&row.to_row(KeyRef::new(0, b"k"), version)))
            .merge(&second_replica);
        assert_eq!((cardinality(&merged, now), merged.expiry(now)), (3, Some(UnixMillis(3_000))));
        assert_eq!(pfadd(&merged, &[b"d"], 1, 12, now).0.expiry(now), Some(UnixMillis(3_000)));
        assert_eq!(
            merged.siblings(now).len(),
            1,
            "a write with a context sees the HyperLogLog as one sibling"
        );
        let deleted = both.merge(&Record::from_register(Version { hlc: Hlc(11), node: 1 }, None, None));
        assert!(!deleted.is_live(now) && both.is_live(now));
    }

    #[test]
    fn pfadd_rejects_a_value_that_is_not_a_hyperloglog() {
        let now = UnixMillis(1_000);
        let text = Record::from_register(Version { hlc: Hlc(1), node: 1 }, None, Some(b"text"));
        let (unchanged, reply) = pfadd(&text, &[b"a"], 1, 2, now);
        let error = CommandError::from(gyre_storage::hyperloglog::HyperLogLogError::WrongType);
        assert_eq!((unchanged, reply), (text, RmwReply::Replies(vec![Err(error)])));
        let mut add_member = Vec::new();
        put_command(&mut add_member, b"sadd", [&b"a"[..]].into_iter());
        let (sketch, _) = pfadd(&Record::ABSENT, &[b"a"], 1, 2, now);
        let mut pfadd_then_sadd = Vec::new();
        put_command(&mut pfadd_then_sadd, b"pfadd", [].into_iter());
        pfadd_then_sadd.extend_from_slice(&add_member);
        let effect = apply(&Rmw::Collection { commands: &pfadd_then_sadd }, &Record::ABSENT, now, 1).unwrap();
        assert_eq!(
            effect.reply,
            RmwReply::Replies(vec![Ok(Reply::Integer(1)), Err(CommandError::WRONG_TYPE)])
        );
        let effect = apply(&Rmw::Collection { commands: &add_member }, &sketch, now, 1).unwrap();
        assert_eq!(effect.reply, RmwReply::Replies(vec![Err(CommandError::WRONG_TYPE)]));
    }

    #[test]
    fn the_primary_rejects_unknown_and_malformed_commands() {
        let run = |commands: &[u8]| {
            apply(&Rmw::Collection { commands }, &Record::ABSENT, UnixMillis(1), 1).unwrap()
        };
        let invalid_varint = [0xff; 10];
        for commands in [&b"\x00"[..], b"\x01\x04nope", b"\x01\x09short", b"\x02\x04sadd", &invalid_varint] {
            let effect = run(commands);
            assert!(effect.row.is_none(), "{commands:?}");
            assert_eq!(effect.reply, RmwReply::Replies(vec![Err(UNKNOWN_COMMAND)]), "{commands:?}");
        }
        let replies = vec![Ok(Reply::Integer(1)), Err(UNKNOWN_COMMAND), Ok(Reply::Integer(0))];
        assert_eq!(run(b"\x02\x04sadd\x01a\x01\x04nope\x02\x04sadd\x01a").reply, RmwReply::Replies(replies));
    }
}
