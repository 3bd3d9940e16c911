//! Linearizability checker for strings at QUORUM: each operation must appear to take effect atomically
//! between its invocation and its completion.
//!
//! The search is that of Wing and Gong, "Testing and Verifying Concurrent Objects" (1993), in the form given
//! by Lowe, "Testing for Linearizability" (2017). It walks the history in time order and tracks every
//! possible state of the key, together with the pending operations that have taken effect in that state. A
//! *pending* operation is one that has started but not completed. It may take effect at any time, and must
//! have taken effect by the time it completes.
//!
//! Because blind writes and reads take no lock, the checker allows two exceptions to linearizability
//! (`docs/consistency.md`):
//!
//! - A blind write may take effect more than once while it is pending.
//! - A read may return a write that is not yet acknowledged. That write is not required to take effect
//!   afterward.

use std::collections::{BTreeMap, HashSet};

use gyre_cluster::outcome::Outcome;
use gyre_cluster::rmw::RmwReply;
use gyre_storage::{UnixMillis, ValueView};

use super::journal::{marker, marker_tags};
use crate::history::{Action, Operation, OperationStatus};
use crate::queue::Micros;

/// The search gives up if it has to explore more than this many states for one operation.
const STATES_MAX: usize = 30_000;
/// The maximum number of preceding operations that are printed with a violation.
const PRINTED_CALLS_MAX: usize = 12;

/// A string value, represented by the tags (the unique numbers) of the operations that wrote it, or `None` if
/// the key is absent.
type Value = Option<Vec<u64>>;

/// The history of one key: a [`Call`] for each operation, by tag.
#[derive(Default)]
pub(crate) struct LinearizabilityChecker {
    calls: BTreeMap<u64, Call>,
    /// Set once a replica has lost rows. Nothing is added to the history after that.
    is_recording_stopped: bool,
}

/// One operation of the history.
#[derive(Debug)]
struct Call {
    action: Action,
    started_at: Micros,
    /// The completion time and the result, or `None` if the outcome is unknown.
    end: Option<(Micros, CallResult)>,
}

/// The reply to an operation.
#[derive(Clone, Debug, PartialEq)]
enum CallResult {
    Done,
    Value(Value),
    /// The new length for an APPEND, or the number of deleted keys for a conditional delete.
    Number(i64),
    /// Whether a SET NX has set the key.
    IsSet(bool),
}

/// A possible state of the key, and the pending operations that have taken effect in it.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct State {
    value: Value,
    applied_tags: Vec<u64>,
}

type States = HashSet<State, foldhash::fast::FixedState>;

impl LinearizabilityChecker {
    pub(crate) fn begin(&mut self, operation: &Operation) {
        if let (false, Some(started_at)) = (self.is_recording_stopped, operation.started_at) {
            self.calls.insert(operation.tag.0, Call { action: operation.action, started_at, end: None });
        }
    }

    /// Records the end of an operation. This need not be called for an operation that got no reply.
    pub(crate) fn end(&mut self, operation: &Operation, outcome: &Outcome) {
        if matches!(operation.status, OperationStatus::Unavailable | OperationStatus::Overloaded) {
            // The operation was rejected before anything was sent to a replica, so it had no effect.
            self.calls.remove(&operation.tag.0);
        }
        let call = self.calls.get_mut(&operation.tag.0).filter(|_| !self.is_recording_stopped);
        let (Some(call), Some(at)) = (call, operation.ended_at) else {
            return;
        };
        let result = match (operation.action, outcome) {
            (_, Outcome::Record(record)) => CallResult::Value(match record.view(UnixMillis(0)) {
                Some(ValueView::Bytes(value)) => Some(marker_tags(value)),
                _ => None,
            }),
            (Action::GetDelete, Outcome::RmwDone(RmwReply::Bytes(value))) => {
                CallResult::Value(Some(marker_tags(value)))
            }
            (Action::GetDelete, Outcome::RmwDone(RmwReply::Nil)) => CallResult::Value(None),
            (Action::Append | Action::Release { .. }, Outcome::RmwDone(RmwReply::Integer(number))) => {
                CallResult::Number(*number)
            }
            (Action::Acquire, Outcome::RmwDone(reply)) => CallResult::IsSet(*reply == RmwReply::Done),
            (_, Outcome::Written(_)) => CallResult::Done,
            _ => return,
        };
        call.end = Some((at, result));
    }

    /// Stops recording the history, because a replica has lost data. The operations that were recorded before
    /// the loss are still checked, and those that are still pending are treated as having an unknown outcome.
    pub(crate) fn handle_data_loss(&mut self) {
        self.is_recording_stopped = true;
    }

    /// Checks the whole history. Returns the number of operations checked, which is lower than the total if
    /// the search gave up (see [`STATES_MAX`]).
    pub(crate) fn check(&self) -> Result<usize, String> {
        let calls = self
            .calls
            .iter()
            .filter(|(_, call)| !self.reads_pending_write(call) && !self.reads_superseded_deletion(call));
        // Each event is the start or the end of an operation: (time, whether it is the end, tag).
        let mut events: Vec<(Micros, bool, u64)> = Vec::new();
        for (&tag, call) in calls {
            if call.end.is_some() || !matches!(call.action, Action::Get) {
                events.push((call.started_at, false, tag));
            }
            events.extend(call.end.as_ref().map(|(at, _)| (*at, true, tag)));
        }
        events.sort_unstable();
        let (mut states, mut pending_tags) =
            (States::from_iter([State { value: None, applied_tags: Vec::new() }]), Vec::new());
        let mut checked_count = 0;
        for (_, is_end, tag) in events {
            if !is_end {
                pending_tags.push(tag);
                continue;
            }
            let Some(states_after) = self.states_after(&states, &pending_tags, tag) else {
                return Ok(checked_count);
            };
            pending_tags.retain(|&other| other != tag);
            checked_count += 1;
            if states_after.is_empty() {
                let call = &self.calls[&tag];
                let preceding_calls = self
                    .calls
                    .range(..tag)
                    .rev()
                    .take(PRINTED_CALLS_MAX)
                    .map(|(tag, call)| format!("  #{tag} {call:?}"));
                return Err(format!(
                    "#{tag} is not linearizable: {call:?}\npossible values of the key: {:?}; preceding calls:\n{}",
                    states.iter().take(5).map(|state| &state.value).collect::<Vec<_>>(),
                    preceding_calls.collect::<Vec<String>>().join("\n")
                ));
            }
            states = states_after;
        }
        Ok(checked_count)
    }

    /// The possible states once operation `tag` has completed. Starting from each of `states`, tries all
    /// orderings of the pending operations, and keeps the results in which `tag` has taken effect. Returns
    /// `None` if the search exceeds [`STATES_MAX`] states.
    fn states_after(&self, states: &States, pending_tags: &[u64], tag: u64) -> Option<States> {
        let (mut states_after, mut explored_states) = (States::default(), states.clone());
        let mut stack: Vec<State> = states.iter().cloned().collect();
        while let Some(state) = stack.pop() {
            if let Ok(index) = state.applied_tags.binary_search(&tag) {
                let mut applied_tags = state.applied_tags.clone();
                applied_tags.remove(index);
                states_after.insert(State { value: state.value.clone(), applied_tags });
                if !matches!(self.calls[&tag].action, Action::Set { .. } | Action::Delete) {
                    continue;
                }
            }
            for &candidate_tag in pending_tags {
                let call = &self.calls[&candidate_tag];
                let position = state.applied_tags.binary_search(&candidate_tag);
                let is_blind = matches!(call.action, Action::Set { .. } | Action::Delete);
                if position.is_ok() && !is_blind {
                    continue;
                }
                let Some(value) = call.apply(candidate_tag, &state.value) else { continue };
                let mut applied_tags = state.applied_tags.clone();
                if let Err(index) = position {
                    applied_tags.insert(index, candidate_tag);
                }
                let state = State { value, applied_tags };
                if !explored_states.contains(&state) {
                    explored_states.insert(state.clone());
                    stack.push(state);
                }
            }
            if explored_states.len() > STATES_MAX {
                return None;
            }
        }
        Some(states_after)
    }

    /// Whether `read` is a GET that returned a write that was not yet acknowledged when the GET started. Such
    /// reads are left out of the check.
    fn reads_pending_write(&self, read: &Call) -> bool {
        let Some((_, CallResult::Value(Some(returned_tags)))) =
            read.end.as_ref().filter(|_| read.action == Action::Get)
        else {
            return false;
        };
        let writer = returned_tags.last().and_then(|tag| self.calls.get(tag));
        writer.is_some_and(|writer| writer.end.as_ref().is_none_or(|(at, _)| *at >= read.started_at))
    }

    /// Whether `read` is a GET that may have seen a deletion that was later superseded. This happens if the
    /// deletion has an unknown outcome, and an APPEND that is concurrent with the GET misses the deletion and
    /// extends the old value. Such reads are left out of the check too. An absent key does not show which
    /// operation deleted it, so this function relies on timing.
    fn reads_superseded_deletion(&self, read: &Call) -> bool {
        let (Action::Get, Some((ended_at, CallResult::Value(None)))) = (read.action, &read.end) else {
            return false;
        };
        let is_unacknowledged_deletion = |call: &Call| {
            call.end.is_none()
                && matches!(call.action, Action::Delete | Action::GetDelete | Action::Release { .. })
        };
        // An APPEND with an unknown outcome has no completion time. It counts as concurrent only if some
        // reply shows that it extended an existing value, and no such reply arrived before `read` started.
        let is_concurrent_append = |(tag, call): (&u64, &Call)| {
            let known_at = call.end.as_ref().map(|(at, _)| *at);
            call.action == Action::Append
                && known_at
                    .or_else(|| self.first_returned_as_suffix(*tag))
                    .is_some_and(|at| at >= read.started_at)
        };
        let mut earlier_calls = self.calls.iter().filter(|(_, call)| call.started_at <= *ended_at);
        earlier_calls.clone().any(|(_, call)| is_unacknowledged_deletion(call))
            && earlier_calls.any(is_concurrent_append)
    }

    /// The time at which an operation first returned a value in which the write `tag` follows another write.
    fn first_returned_as_suffix(&self, tag: u64) -> Option<Micros> {
        let returned_at = |call: &Call| match &call.end {
            Some((at, CallResult::Value(Some(tags)))) if tags.iter().skip(1).any(|other| *other == tag) => {
                Some(*at)
            }
            _ => None,
        };
        self.calls.values().filter_map(returned_at).min()
    }
}

impl Call {
    /// Applies this operation, whose tag is `tag`, to `value`, and returns the new value. Returns `None` if
    /// the reply would differ from the recorded one.
    fn apply(&self, tag: u64, value: &Value) -> Option<Value> {
        let appended_value = || Some([value.clone().unwrap_or_default(), vec![tag]].concat());
        let (new_value, result) = match self.action {
            Action::Get => (value.clone(), CallResult::Value(value.clone())),
            Action::GetDelete => (None, CallResult::Value(value.clone())),
            Action::Set { .. } => (Some(vec![tag]), CallResult::Done),
            Action::Delete => (None, CallResult::Done),
            Action::Acquire if value.is_some() => (value.clone(), CallResult::IsSet(false)),
            Action::Acquire => (Some(vec![tag]), CallResult::IsSet(true)),
            Action::Release { holder } if *value == Some(vec![holder.0]) => (None, CallResult::Number(1)),
            Action::Release { .. } => (value.clone(), CallResult::Number(0)),
            _ => {
                let new_value = appended_value();
                let length = new_value.iter().flatten().map(|&tag| marker(tag).len()).sum::<usize>();
                (new_value, CallResult::Number(length as i64))
            }
        };
        self.end.as_ref().is_none_or(|(_, recorded_result)| *recorded_result == result).then_some(new_value)
    }
}

impl super::Checkers {
    /// Checks linearizability (invariant 14 of `docs/simulation.md`) on all keys. Returns the number of
    /// operations checked.
    pub(crate) fn check_linearizability(&self) -> Result<usize, (usize, String)> {
        let check_key = |(index, key): (usize, &super::KeyChecker)| {
            key.linearizability.check().map_err(|message| (index, message))
        };
        self.keys.iter().enumerate().map(check_key).sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    type End = Option<(Micros, CallResult)>;

    fn check_history(calls: &[(Action, Micros, End)]) -> Result<usize, String> {
        let calls = calls.iter().zip(1..).map(|((action, started_at, end), tag)| {
            (tag, Call { action: *action, started_at: *started_at, end: end.clone() })
        });
        LinearizabilityChecker { calls: calls.collect(), is_recording_stopped: false }.check()
    }

    const SET: Action = Action::Set { ttl_ms: None };

    #[test]
    fn the_checker_accepts_only_linearizable_histories() {
        let (is_set, value) = (CallResult::IsSet, |tags: &[u64]| CallResult::Value(Some(tags.to_vec())));
        let check_two_acquisitions = |first, second| {
            check_history(&[
                (Action::Acquire, 0, Some((10, is_set(first)))),
                (Action::Acquire, 5, Some((15, is_set(second)))),
            ])
        };
        assert_eq!(
            (check_two_acquisitions(true, false), check_two_acquisitions(false, true)),
            (Ok(2), Ok(2))
        );
        assert!(check_two_acquisitions(true, true).is_err() && check_two_acquisitions(false, false).is_err());
        // A lost update: the second APPEND does not observe the first.
        let check_two_appends = |length| {
            check_history(&[
                (SET, 0, Some((1, CallResult::Done))),
                (Action::Append, 2, Some((9, CallResult::Number(6)))),
                (Action::Append, 3, Some((9, CallResult::Number(length)))),
            ])
        };
        assert_eq!(check_two_appends(9), Ok(3));
        assert!(check_two_appends(6).is_err());
        // It is a violation if a write is lost, unless the write's outcome was unknown.
        let check_lost_write =
            |end| check_history(&[(SET, 0, end), (Action::GetDelete, 5, Some((6, CallResult::Value(None))))]);
        assert!(check_lost_write(Some((1, CallResult::Done))).is_err());
        assert_eq!(check_lost_write(None), Ok(1));
        // A read returns a write, and the write then disappears. That is allowed only if the write is still
        // pending.
        let check_write_lost_after_read = |end| {
            check_history(&[
                (SET, 0, Some((end, CallResult::Done))),
                (Action::Get, 2, Some((3, value(&[1])))),
                (Action::GetDelete, 5, Some((6, CallResult::Value(None)))),
            ])
        };
        assert_eq!(check_write_lost_after_read(9), Ok(2));
        assert!(check_write_lost_after_read(1).is_err());
        // A read observes a deletion with an unknown outcome, but an APPEND does not. That is allowed only if
        // the APPEND is concurrent with the read.
        let check_superseded_deletion = |append_started_at| {
            check_history(&[
                (SET, 0, Some((1, CallResult::Done))),
                (Action::GetDelete, 2, None),
                (Action::Get, 3, Some((5, CallResult::Value(None)))),
                (Action::Append, append_started_at, Some((7, CallResult::Number(6)))),
                (Action::Get, 8, Some((9, value(&[1, 4])))),
            ])
        };
        assert!(check_superseded_deletion(4).is_ok() && check_superseded_deletion(6).is_err());
        // If the outcome of the APPEND is unknown too, a read may observe the deletion only if no earlier
        // read has returned the appended value.
        let check_unknown_append = |earlier_value| {
            check_history(&[
                (SET, 0, Some((1, CallResult::Done))),
                (Action::GetDelete, 2, None),
                (Action::Append, 3, None),
                (Action::Get, 4, Some((5, earlier_value))),
                (Action::Get, 6, Some((7, CallResult::Value(None)))),
                (Action::GetDelete, 8, Some((9, value(&[1, 3])))),
            ])
        };
        assert!(check_unknown_append(value(&[1])).is_ok() && check_unknown_append(value(&[1, 3])).is_err());
    }
}
