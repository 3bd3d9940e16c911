//! Changes of collections: what [`gyre_collections`] makes of a command, as one row; and what commands on any key do to a collection.

use gyre_collections::{Answer, Draft, Refusal, Surroundings, find};
use gyre_storage::{Cell, Elements, Kind, Patch, Place, Record, UnixMillis, varint};

use super::{Change, ExpiryChange, Modify, ModifyError, ModifyReply, NewBody, NewRow, SetCondition, expiry};

const UNKNOWN: Refusal = Refusal::text("ERR the key's primary does not support this command");

/// Once the replies of commands that are applied together exceed this size, the remaining commands are rejected.
const GROUP_REPLY_BYTES_MAX: usize = 256 << 20;
const GROUP_FULL: Refusal = Refusal::text(
    "OOM replies to concurrent commands on this key exceed 256 MiB: the command was not executed, retry it",
);

/// Most commands have no more bytes, and no more words.
const USUAL_BYTES: usize = 128;
const USUAL_WORDS: usize = 16;

/// Appends a command as [`Rmw::Collection`] has them: its name, and its `arguments` but the key.
pub fn put_command<'a>(
    out: &mut Vec<u8>,
    name: &'a [u8],
    arguments: impl ExactSizeIterator<Item = &'a [u8]>,
) {
    out.reserve(USUAL_BYTES);
    varint::put(out, arguments.len() as u64 + 1);
    for word in std::iter::once(name).chain(arguments) {
        varint::put(out, word.len() as u64);
        out.extend_from_slice(word);
    }
}

/// The commands that some bytes are, one after the other.
struct Commands<'a> {
    rest: &'a [u8],
    /// Those of the command at hand.
    words: Vec<&'a [u8]>,
}

impl<'a> Commands<'a> {
    fn of(bytes: &'a [u8]) -> Commands<'a> {
        Commands { rest: bytes, words: Vec::with_capacity(USUAL_WORDS) }
    }

    /// The words of the next one. Bytes that are no command are a last one without any.
    fn next(&mut self) -> Option<&[&'a [u8]]> {
        if self.rest.is_empty() {
            return None;
        }
        self.words.clear();
        if self.take().is_none() {
            self.words.clear();
            self.rest = &[];
        }
        Some(&self.words)
    }

    fn take(&mut self) -> Option<()> {
        let (count, mut rest) = varint::take(self.rest)?;
        for _ in 0..count {
            let (length, after) = varint::take(rest)?;
            let (word, after) = after.split_at_checked(usize::try_from(length).ok()?)?;
            self.words.push(word);
            rest = after;
        }
        self.rest = rest;
        Some(())
    }
}

/// Whether one of the commands that `bytes` are may add something.
pub(super) fn takes_room(bytes: &[u8]) -> bool {
    let mut commands = Commands::of(bytes);
    while let Some(words) = commands.next() {
        if words.first().is_some_and(|name| gyre_collections::takes_room(name)) {
            return true;
        }
    }
    false
}

/// The places of all elements that the commands look at; `None` if one needs all of its key.
pub(super) fn places(bytes: &[u8]) -> Option<Vec<Place>> {
    let (mut places, mut commands) = (Vec::new(), Commands::of(bytes));
    while let Some(words) = commands.next() {
        let (name, arguments) = words.split_first()?;
        places.extend(gyre_collections::places(name, arguments)?);
    }
    Some(places)
}

/// The key of `record` as a command sees it.
pub fn draft(record: &Record, now: UnixMillis, actor: u64) -> Draft {
    let is_collection = record.kind(now).is_some();
    let string = (!is_collection && record.is_live(now)).then(|| record.clone());
    let is_wanted =
        |elements: &&Elements| is_collection || string.is_some() && elements.len(Kind::Sketch) > 0;
    let elements = record.elements().filter(is_wanted);
    let random = record.newest_version().hlc.0 ^ now.0.rotate_left(32) ^ actor;
    let around = Surroundings { now, actor, random };
    Draft::new(elements.cloned().unwrap_or_default(), string, around)
}

/// Runs the commands that `bytes` are, one after the other. What is refused changes nothing. `reply_bytes` sums up the replies of all
/// commands that run on `write_set`.
pub(super) fn run(bytes: &[u8], draft: &mut Draft, reply_bytes: &mut usize) -> ModifyReply {
    let (mut answers, mut commands) = (Vec::new(), Commands::of(bytes));
    while let Some(words) = commands.next() {
        let answer =
            if *reply_bytes > GROUP_REPLY_BYTES_MAX { Err(GROUP_FULL) } else { run_one(words, draft) };
        *reply_bytes += answer.as_ref().map_or(0, Answer::memory_bytes);
        answers.push(answer);
    }
    ModifyReply::Answers(answers)
}

fn run_one(words: &[&[u8]], draft: &mut Draft) -> Result<Answer, Refusal> {
    let known = words.split_first().and_then(|(name, rest)| Some((find(name)?, rest)));
    let (command, arguments) = known.ok_or(UNKNOWN)?;
    let answer = (command.run)(draft, arguments)?;
    draft.settle();
    Ok(answer)
}

/// The row that makes of the key of `record` what is in `write_set`, if that has changed. What has expired goes in any case.
pub(super) fn patched(record: &Record, draft: Draft, now: UnixMillis) -> Option<NewRow> {
    if record.has_siblings() && draft.has_changed_sketch() {
        // Nothing is added to one sibling of several.
        let all = draft.sketch().ok().flatten().unwrap_or_default();
        return Some(NewRow::register(all.into_string(), None, record.expiry(now), now));
    }
    let mut patch = draft.into_patch();
    if patch.is_empty() {
        let was_there = |elements: &Elements| elements.has_string() || record.is_live(UnixMillis(0));
        let is_left = record.elements().is_some_and(was_there) && !record.is_live(now);
        return is_left.then(NewRow::tombstone);
    }
    if record.has_remains(now) {
        renew(&mut patch, record);
    }
    Some(of_patch(patch))
}

/// What the key had is over. What `patch` adds is not that, and does not expire with it.
pub(super) fn renew(patch: &mut Patch, record: &Record) {
    let changed = patch.places();
    let old = record.elements().into_iter().flat_map(Elements::places);
    let is_over = |place: &Place| *place != Place::REWRITTEN && !changed.contains(place);
    old.filter(is_over).for_each(|place| patch.delete(place));
    if !changed.contains(&Place::DEADLINE) {
        patch.expire(None);
    }
    if record.register().is_some() {
        patch.put(Place::REWRITTEN, b"", b"");
    }
}

pub(super) fn of_patch(patch: Patch) -> NewRow {
    NewRow { cell: Cell::Patch, body: NewBody::Value(patch.into_bytes().into(), None), expiry: None }
}

/// What `rmw` does to a key that is a collection at `now`; or, if it is about its expiry, a long string.
pub(super) fn apply(modify: &Modify<'_>, record: &Record, now: UnixMillis) -> Result<Change, ModifyError> {
    let present = record.expiry(now);
    let is_same = |version| record.newest_version() <= version;
    Ok(match *modify {
        Modify::Set { get: false, condition: SetCondition::Nx, .. } => Change::none(ModifyReply::Nil),
        Modify::Set { get: false, value, form, expiry, .. } => {
            let expiry = match expiry {
                ExpiryChange::Keep => present,
                ExpiryChange::Clear => None,
                ExpiryChange::At(at) => Some(at),
            };
            Change::write(NewRow::register(value.to_vec(), form, expiry, now), ModifyReply::Done)
        }
        Modify::SetIfVersion { version, value, expiry } => {
            super::set::set_if(is_same(version), now, value, expiry)
        }
        Modify::Delete => super::set::delete_if(true),
        Modify::DeleteIfVersion { version } => super::set::delete_if(is_same(version)),
        Modify::DeleteIfEqual { .. } => Change::none(ModifyReply::Integer(0)),
        Modify::Expire { at, condition } if !expiry::holds(condition, present, at) => {
            Change::none(ModifyReply::Integer(0))
        }
        Modify::Expire { at, .. } if at <= now => Change::write(NewRow::tombstone(), ModifyReply::Integer(1)),
        Modify::Expire { at, .. } => Change::write(expire(Some(at)), ModifyReply::Integer(1)),
        Modify::Persist if present.is_none() => Change::none(ModifyReply::Integer(0)),
        Modify::Persist => Change::write(expire(None), ModifyReply::Integer(1)),
        _ => return Err(ModifyError::WrongType),
    })
}

/// The row that says when the key expires, and leaves all else.
pub(super) fn expire(at: Option<UnixMillis>) -> NewRow {
    let mut patch = Patch::default();
    patch.expire(at);
    of_patch(patch)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use gyre_collections::Answer;
    use gyre_storage::siblings::Dot;
    use gyre_storage::{Hlc, KeyRef, Version, View, parse_integer};
    use proptest::prelude::*;

    use super::super::context::CausalContext;
    use super::super::{ExpireCondition, apply, apply_in_context};
    use super::*;

    #[derive(Clone, Copy, Debug)]
    enum Step {
        Add(u8),
        Remove(u8),
        Push(u8),
        Set,
        Append,
        Increment,
        /// With a context that has seen everything; for so many milliseconds.
        SetSibling(u64),
        DeleteSiblings,
        Delete,
        Expire(u64),
        Persist,
        Wait(u64),
        /// Nothing is run, as when the leader deletes what has expired.
        Close,
    }

    #[derive(Clone, Debug, PartialEq)]
    enum Value {
        /// With the number that it is, if it is one.
        String(Option<i64>),
        Set(BTreeSet<u8>),
        List(Vec<u8>),
    }

    fn steps() -> impl Strategy<Value = Vec<Step>> {
        // A set of few members is emptied often.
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
            1 => Just(Step::Close),
        ];
        prop::collection::vec(step, 0..60)
    }

    fn change(step: Step, record: &Record, now: UnixMillis, dot: Dot) -> Result<Change, ModifyError> {
        let command = |name: &[u8], member: u8| {
            let mut commands = Vec::new();
            put_command(&mut commands, name, [&[member][..]].into_iter());
            let change = apply(&Modify::Run { commands: &commands }, record, now, dot.actor)?;
            let is_refused = change.reply == ModifyReply::Answers(vec![Err(Refusal::WRONG_TYPE)]);
            if is_refused { Err(ModifyError::WrongType) } else { Ok(change) }
        };
        let (set, context) = (ExpiryChange::Clear, &mut Vec::new());
        CausalContext::of(record).encode(context);
        match step {
            Step::Add(member) => command(b"SADD", member),
            Step::Remove(member) => command(b"srem", member),
            Step::Push(member) => command(b"rpush", member),
            Step::Set => {
                let condition = SetCondition::Always;
                apply(
                    &Modify::Set { value: b"5", form: None, condition, expiry: set, get: false },
                    record,
                    now,
                    1,
                )
            }
            Step::Append => apply(&Modify::Append { value: b"x", bytes_max: 9_999 }, record, now, 1),
            Step::Increment => apply(&Modify::Add { delta: 1 }, record, now, dot.actor),
            Step::SetSibling(ms) => {
                let expiry = Some(UnixMillis(now.0 + ms));
                apply_in_context(&Modify::SetSibling { context, value: b"7", expiry }, record, now, dot)
            }
            Step::DeleteSiblings => apply_in_context(&Modify::DeleteSiblings { context }, record, now, dot),
            Step::Delete => apply(&Modify::Delete, record, now, 1),
            Step::Expire(ms) => {
                let (at, condition) = (UnixMillis(now.0 + ms), ExpireCondition::Always);
                apply(&Modify::Expire { at, condition }, record, now, 1)
            }
            Step::Persist => apply(&Modify::Persist, record, now, 1),
            Step::Wait(_) => Ok(Change::none(ModifyReply::Nil)),
            Step::Close => apply(&Modify::Run { commands: &[] }, record, now, 1),
        }
    }

    /// What the key is, and when it expires, after a step at `now`; `None` if the step is one for keys of another type.
    fn expected(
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
            (Step::Wait(_) | Step::Close, value) => value,
            _ => return None,
        };
        Some(new.map(|value| (value, expiry)))
    }

    fn shown(record: &Record, now: UnixMillis) -> Option<(Value, Option<u64>)> {
        let names = |kind| record.elements().into_iter().flat_map(move |elements| elements.iter(kind, 0));
        let value = match record.view(now)? {
            View::Elements(Kind::Set) => {
                Value::Set(names(Kind::Set).map(|member| member.name()[0]).collect())
            }
            View::Elements(Kind::List) => {
                Value::List(names(Kind::List).map(|item| item.value()[0]).collect())
            }
            View::Elements(kind) => panic!("{kind:?}"),
            string => Value::String(parse_integer(&string.text()?)),
        };
        Some((value, record.expiry(now).map(|at| at.0)))
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(5_000))]

        #[test]
        fn a_key_is_what_was_made_of_it_last(steps in steps()) {
            let (mut record, mut model, mut now) = (Record::ABSENT, None, 1_000);
            for (number, step) in steps.into_iter().enumerate() {
                let version = Version { hlc: Hlc(number as u64 + 1), node: 1 };
                let changed = change(step, &record, UnixMillis(now), Dot { event: version.hlc.0, actor: 1 });
                match expected(model.clone(), step, now) {
                    None => {
                        let is_text = matches!((step, &model), (Step::Increment, Some((Value::String(_), _))));
                        let refusal = if is_text { ModifyError::NotAnInteger } else { ModifyError::WrongType };
                        prop_assert_eq!(changed, Err(refusal), "{:?} of {:?}", step, model);
                    }
                    Some(new) => {
                        if let Some(row) = changed.unwrap().row {
                            record = record.merge(&Record::of_row(&row.row(KeyRef::new(0, b"k"), version)));
                        }
                        model = new;
                    }
                }
                if let Step::Wait(ms) = step {
                    now += ms;
                    model = model.filter(|(_, expiry)| expiry.is_none_or(|at| at > now));
                }
                prop_assert_eq!(shown(&record, UnixMillis(now)), model.clone(), "after {:?}", step);
                prop_assert_eq!(record.is_live(UnixMillis(now)), model.is_some(), "after {:?}", step);
                if let (Step::Close, None) = (step, &model) {
                    prop_assert!(record.elements().is_none_or(|elements| elements.kind().is_none()));
                }
            }
        }

        #[test]
        fn all_commands_see_the_same_of_what_two_sides_have_made(steps in steps(), sides in any::<u64>(), meetings in any::<[u64; 2]>()) {
            let (mut records, mut now) = ([Record::ABSENT, Record::ABSENT], UnixMillis(1_000));
            for (number, step) in (0..).zip(steps) {
                let side = sides >> number & 1;
                let (version, record) = (Version { hlc: Hlc(number + 1), node: side + 1 }, &mut records[usize::from(side == 1)]);
                let dot = Dot { event: version.hlc.0, actor: version.node };
                if let Ok(Change { row: Some(row), .. }) = change(step, record, now, dot) {
                    *record = record.merge(&Record::of_row(&row.row(KeyRef::new(0, b"k"), version)));
                }
                now.0 += if let Step::Wait(ms) = step { ms } else { 0 };
                let both = records[0].merge(&records[1]);
                let kind = both.view(now).and_then(|view| if let View::Elements(kind) = view { Some(kind) } else { None });
                prop_assert_eq!((both.is_live(now), both.kind(now)), (both.view(now).is_some(), kind));
                if (meetings[0] & meetings[1]) >> number & 1 == 1 {
                    records = [both.clone(), both];
                }
            }
        }
    }

    fn add(
        record: &Record,
        elements: &[&[u8]],
        actor: u64,
        hlc: u64,
        now: UnixMillis,
    ) -> (Record, ModifyReply) {
        let mut commands = Vec::new();
        put_command(&mut commands, b"pfadd", elements.iter().copied());
        let change = apply(&Modify::Run { commands: &commands }, record, now, actor).unwrap();
        let version = Version { hlc: Hlc(hlc), node: actor };
        let row = change.row.map(|row| Record::of_row(&row.row(KeyRef::new(0, b"k"), version)));
        (record.merge(&row.unwrap_or_default()), change.reply)
    }

    fn counted(record: &Record, now: UnixMillis) -> u64 {
        let string = record.view(now).map(|view| view.text().unwrap().into_owned());
        gyre_collections::hyperloglog::count(&string.iter().map(Vec::as_slice).collect::<Vec<_>>()).unwrap()
    }

    fn integer(number: i64) -> ModifyReply {
        ModifyReply::Answers(vec![Ok(Answer::Integer(number))])
    }

    #[test]
    fn what_both_sides_add_to_a_hyperloglog_counts() {
        let now = UnixMillis(1_000);
        // Each has created it.
        let (one, reply) = add(&Record::ABSENT, &[b"a", b"b"], 1, 5, now);
        assert_eq!((reply, one.is_live(now), one.kind(now)), (integer(1), true, None));
        let (other, _) = add(&Record::ABSENT, &[b"b", b"c"], 2, 6, now);
        let both = one.merge(&other);
        assert_eq!((counted(&one, now), counted(&both, now)), (2, 3));
        assert_eq!(add(&both, &[b"a", b"c"], 3, 7, now), (both.clone(), integer(0)));
        // A string in between has all, and what is added later is added to that.
        let string = both.view(now).unwrap().text().unwrap().into_owned();
        let set =
            Record::of_register(Version { hlc: Hlc(8), node: 1 }, Some(UnixMillis(2_000)), Some(&string));
        let (more, _) = add(&both.merge(&set), &[b"d"], 1, 9, now);
        assert_eq!((counted(&more, now), more.expiry(now)), (4, Some(UnixMillis(2_000))));
        // After it has expired, a new one is started.
        let (new, reply) = add(&more, &[b"e"], 1, 10, UnixMillis(2_000));
        assert_eq!((reply, counted(&new, UnixMillis(2_000)), new.expiry(now)), (integer(1), 1, None));
        // One side says when it expires.
        let expire = Modify::Expire { at: UnixMillis(3_000), condition: ExpireCondition::Always };
        let row = apply(&expire, &one, now, 1).unwrap().row.unwrap();
        let version = Version { hlc: Hlc(9), node: 1 };
        let merged = one.merge(&Record::of_row(&row.row(KeyRef::new(0, b"k"), version))).merge(&other);
        assert_eq!((counted(&merged, now), merged.expiry(now)), (3, Some(UnixMillis(3_000))));
        assert_eq!(add(&merged, &[b"d"], 1, 12, now).0.expiry(now), Some(UnixMillis(3_000)));
        assert_eq!(merged.siblings(now).len(), 1, "a write with a context sees it");
        let deleted = both.merge(&Record::of_register(Version { hlc: Hlc(11), node: 1 }, None, None));
        assert!(!deleted.is_live(now) && both.is_live(now));
    }

    #[test]
    fn nothing_is_added_to_what_is_no_hyperloglog() {
        let now = UnixMillis(1_000);
        let text = Record::of_register(Version { hlc: Hlc(1), node: 1 }, None, Some(b"text"));
        let (same, reply) = add(&text, &[b"a"], 1, 2, now);
        let refusal = Refusal::from(gyre_storage::hyperloglog::NoHyperLogLog::Other);
        assert_eq!((same, reply), (text, ModifyReply::Answers(vec![Err(refusal)])));
        let mut add_member = Vec::new();
        put_command(&mut add_member, b"sadd", [&b"a"[..]].into_iter());
        let (sketch, _) = add(&Record::ABSENT, &[b"a"], 1, 2, now);
        let mut both = Vec::new();
        put_command(&mut both, b"pfadd", [].into_iter());
        both.extend_from_slice(&add_member);
        let change = apply(&Modify::Run { commands: &both }, &Record::ABSENT, now, 1).unwrap();
        assert_eq!(
            change.reply,
            ModifyReply::Answers(vec![Ok(Answer::Integer(1)), Err(Refusal::WRONG_TYPE)])
        );
        let change = apply(&Modify::Run { commands: &add_member }, &sketch, now, 1).unwrap();
        assert_eq!(change.reply, ModifyReply::Answers(vec![Err(Refusal::WRONG_TYPE)]));
    }

    #[test]
    fn what_the_leader_does_not_know_is_refused() {
        let run =
            |commands: &[u8]| apply(&Modify::Run { commands }, &Record::ABSENT, UnixMillis(1), 1).unwrap();
        let bytes_of_ff = [0xff; 10];
        for commands in [&b"\x00"[..], b"\x01\x04nope", b"\x01\x09short", b"\x02\x04sadd", &bytes_of_ff] {
            let change = run(commands);
            assert!(change.row.is_none(), "{commands:?}");
            assert_eq!(change.reply, ModifyReply::Answers(vec![Err(UNKNOWN)]), "{commands:?}");
        }
        let answers = vec![Ok(Answer::Integer(1)), Err(UNKNOWN), Ok(Answer::Integer(0))];
        assert_eq!(
            run(b"\x02\x04sadd\x01a\x01\x04nope\x02\x04sadd\x01a").reply,
            ModifyReply::Answers(answers)
        );
    }
}
