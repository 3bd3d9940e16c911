//! Linearizability checker for strings at QUORUM: each operation must appear to take effect atomically
//! between its invocation and its completion.
//!
//! The search is that of Wing and Gong, "Testing and Verifying Concurrent Objects" (1993), in the form given
//! by Lowe, "Testing for Linearizability" (2017). It walks the history in time order and tracks every
//! possible state of the key, together with the pending operations that have taken effect in that state. An
//! operation must have taken effect only when it completes.
//!
//! Because blind writes and reads take no lock, two relaxations apply (`docs/consistency.md`):
//!
//! - A blind write may take effect more than once while it is pending.
//! - A read may return a write that is not yet acknowledged. That write need never take effect.

use std::collections::{BTreeMap, HashSet};

use gyre_cluster::modify::ModifyReply;
use gyre_cluster::outcome::Outcome;
use gyre_storage::{UnixMillis, View};

use super::journal::{word, words};
use crate::history::{Action, End, Operation};
use crate::queue::Micros;

/// The search is abandoned if one operation requires more states than this.
const STATES_MAX: usize = 30_000;
/// The number of preceding calls that are printed with a violation.
const SHOWN: usize = 12;

/// The operation tags in a value, or `None` if the key is absent.
type Value = Option<Vec<u64>>;

/// The call history of one key.
#[derive(Default)]
pub(crate) struct LinearWatch {
    calls: BTreeMap<u64, Call>,
    /// Set once a replica has lost rows.
    is_over: bool,
}

#[derive(Debug)]
struct Call {
    action: Action,
    begun_at: Micros,
    /// `None` if the outcome is unknown.
    end: Option<(Micros, Answer)>,
}

#[derive(Clone, Debug, PartialEq)]
enum Answer {
    Done,
    Value(Value),
    /// The new length for an APPEND, or the number of deleted keys for a conditional delete.
    Number(i64),
    IsSet(bool),
}

/// A possible state of the key, and the pending operations that have taken effect in it.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct State {
    value: Value,
    done: Vec<u64>,
}

impl LinearWatch {
    pub(crate) fn begin(&mut self, operation: &Operation) {
        if let (false, Some(begun_at)) = (self.is_over, operation.begun_at) {
            self.calls.insert(operation.tag.0, Call { action: operation.action, begun_at, end: None });
        }
    }

    /// Records the end of an operation. Optional for operations that got no reply.
    pub(crate) fn end(&mut self, operation: &Operation, outcome: &Outcome) {
        if matches!(operation.end, End::Unavailable | End::Overloaded) {
            // Nothing was sent.
            self.calls.remove(&operation.tag.0);
        }
        let call = self.calls.get_mut(&operation.tag.0).filter(|_| !self.is_over);
        let (Some(call), Some(at)) = (call, operation.ended_at) else {
            return;
        };
        let answer = match (operation.action, outcome) {
            (_, Outcome::Record(record)) => Answer::Value(match record.view(UnixMillis(0)) {
                Some(View::Bytes(value)) => Some(words(value)),
                _ => None,
            }),
            (Action::GetDelete, Outcome::Modified(ModifyReply::Bytes(value))) => {
                Answer::Value(Some(words(value)))
            }
            (Action::GetDelete, Outcome::Modified(ModifyReply::Nil)) => Answer::Value(None),
            (Action::Append | Action::Release { .. }, Outcome::Modified(ModifyReply::Integer(number))) => {
                Answer::Number(*number)
            }
            (Action::Acquire, Outcome::Modified(reply)) => Answer::IsSet(*reply == ModifyReply::Done),
            (_, Outcome::Written(_)) => Answer::Done,
            _ => return,
        };
        call.end = Some((at, answer));
    }

    /// Ends the history. The part before the loss is still checked; open operations keep an unknown outcome.
    pub(crate) fn rows_lost(&mut self) {
        self.is_over = true;
    }

    /// Checks the whole history. Returns the number of operations checked, which is lower than the total if
    /// the search was abandoned.
    pub(crate) fn check(&self) -> Result<usize, String> {
        let calls = self.calls.iter().filter(|(_, call)| !self.is_read_of_unfinished(call));
        let mut moments: Vec<(Micros, bool, u64)> = Vec::new();
        for (&tag, call) in calls {
            if call.end.is_some() || !matches!(call.action, Action::Get) {
                moments.push((call.begun_at, false, tag));
            }
            moments.extend(call.end.as_ref().map(|(at, _)| (*at, true, tag)));
        }
        moments.sort_unstable();
        let (mut states, mut open) = (HashSet::from([State { value: None, done: Vec::new() }]), Vec::new());
        let mut judged = 0;
        for (_, is_end, tag) in moments {
            if !is_end {
                open.push(tag);
                continue;
            }
            let Some(after) = self.after(&states, &open, tag) else { return Ok(judged) };
            open.retain(|&other| other != tag);
            judged += 1;
            if after.is_empty() {
                let call = &self.calls[&tag];
                let before =
                    self.calls.range(..tag).rev().take(SHOWN).map(|(tag, call)| format!("  #{tag} {call:?}"));
                return Err(format!(
                    "#{tag} is not linearizable: {call:?}\npossible values of the key: {:?}; preceding calls:\n{}",
                    states.iter().take(5).map(|state| &state.value).collect::<Vec<_>>(),
                    before.collect::<Vec<String>>().join("\n")
                ));
            }
            states = after;
        }
        Ok(judged)
    }

    /// The states in which `tag` has taken effect, over all orderings of the `open` operations. Returns
    /// `None` if there are too many.
    fn after(&self, states: &HashSet<State>, open: &[u64], tag: u64) -> Option<HashSet<State>> {
        let (mut after, mut seen) = (HashSet::new(), states.clone());
        let mut left: Vec<State> = states.iter().cloned().collect();
        while let Some(state) = left.pop() {
            if let Ok(at) = state.done.binary_search(&tag) {
                let mut done = state.done.clone();
                done.remove(at);
                after.insert(State { value: state.value.clone(), done });
                if !matches!(self.calls[&tag].action, Action::Set { .. } | Action::Delete) {
                    continue;
                }
            }
            for &next in open {
                let call = &self.calls[&next];
                let place = state.done.binary_search(&next);
                let is_blind = matches!(call.action, Action::Set { .. } | Action::Delete);
                let Some(value) = call.on(next, &state.value).filter(|_| place.is_err() || is_blind) else {
                    continue;
                };
                let mut done = state.done.clone();
                if let Err(at) = place {
                    done.insert(at, next);
                }
                let state = State { value, done };
                if seen.insert(state.clone()) {
                    left.push(state);
                }
            }
            if seen.len() > STATES_MAX {
                return None;
            }
        }
        Some(after)
    }

    fn is_read_of_unfinished(&self, read: &Call) -> bool {
        let Some((_, Answer::Value(Some(shown)))) = read.end.as_ref().filter(|_| read.action == Action::Get)
        else {
            return false;
        };
        let writer = shown.last().and_then(|word| self.calls.get(word));
        writer.is_some_and(|writer| writer.end.as_ref().is_none_or(|(at, _)| *at >= read.begun_at))
    }
}

impl Call {
    /// Applies this call, operation `tag`, to `value` and returns the new value. Returns `None` if the reply
    /// would differ from the recorded one.
    fn on(&self, tag: u64, value: &Value) -> Option<Value> {
        let with = || Some([value.clone().unwrap_or_default(), vec![tag]].concat());
        let (after, answer) = match self.action {
            Action::Get => (value.clone(), Answer::Value(value.clone())),
            Action::GetDelete => (None, Answer::Value(value.clone())),
            Action::Set { .. } => (Some(vec![tag]), Answer::Done),
            Action::Delete => (None, Answer::Done),
            Action::Acquire if value.is_some() => (value.clone(), Answer::IsSet(false)),
            Action::Acquire => (Some(vec![tag]), Answer::IsSet(true)),
            Action::Release { holder } if *value == Some(vec![holder.0]) => (None, Answer::Number(1)),
            Action::Release { .. } => (value.clone(), Answer::Number(0)),
            _ => {
                let after = with();
                let length = after.iter().flatten().map(|&tag| word(tag).len()).sum::<usize>();
                (after, Answer::Number(length as i64))
            }
        };
        self.end.as_ref().is_none_or(|(_, given)| *given == answer).then_some(after)
    }
}

impl super::Checkers {
    /// Checks invariant 14 on all keys. Returns the number of operations checked.
    pub(crate) fn check_linear(&self) -> Result<usize, (usize, String)> {
        let judge =
            |(index, key): (usize, &super::KeyWatch)| key.linear.check().map_err(|what| (index, what));
        self.keys.iter().enumerate().map(judge).sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    type End = Option<(Micros, Answer)>;

    fn history(calls: &[(Action, Micros, End)]) -> Result<usize, String> {
        let calls = calls.iter().zip(1..).map(|((action, begun_at, end), tag)| {
            (tag, Call { action: *action, begun_at: *begun_at, end: end.clone() })
        });
        LinearWatch { calls: calls.collect(), is_over: false }.check()
    }

    const SET: Action = Action::Set { ttl_ms: None };

    #[test]
    fn what_could_have_happened_is_told_from_what_could_not() {
        let (is_set, value) = (Answer::IsSet, |tags: &[u64]| Answer::Value(Some(tags.to_vec())));
        let lock = |first, second| {
            history(&[
                (Action::Acquire, 0, Some((10, is_set(first)))),
                (Action::Acquire, 5, Some((15, is_set(second)))),
            ])
        };
        assert_eq!((lock(true, false), lock(false, true)), (Ok(2), Ok(2)));
        assert!(lock(true, true).is_err() && lock(false, false).is_err());
        // A lost update: the second APPEND does not observe the first.
        let appends = |length| {
            history(&[
                (SET, 0, Some((1, Answer::Done))),
                (Action::Append, 2, Some((9, Answer::Number(6)))),
                (Action::Append, 3, Some((9, Answer::Number(length)))),
            ])
        };
        assert_eq!(appends(9), Ok(3));
        assert!(appends(6).is_err());
        // A lost write is a violation, unless its outcome was unknown.
        let lost = |end| history(&[(SET, 0, end), (Action::GetDelete, 5, Some((6, Answer::Value(None))))]);
        assert!(lost(Some((1, Answer::Done))).is_err());
        assert_eq!(lost(None), Ok(1));
        // A write is read and then disappears, which is allowed only while it is pending.
        let seen = |end| {
            history(&[
                (SET, 0, Some((end, Answer::Done))),
                (Action::Get, 2, Some((3, value(&[1])))),
                (Action::GetDelete, 5, Some((6, Answer::Value(None)))),
            ])
        };
        assert_eq!(seen(9), Ok(2));
        assert!(seen(1).is_err());
    }
}
