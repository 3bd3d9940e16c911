//! Timer queues for operation deadlines, hedged reads and polling.

use std::collections::VecDeque;
use std::time::Duration;

use gyre_storage::UnixMillis;

use super::shell::OpId;
use crate::time::{MonoMicros, Now};

/// How long an operation waits before it [polls](super::context::Context::poll_soon) again, that is, before
/// it checks its state without having received a reply.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// How long operations wait for a [busy](super::Coordinator::on_busy) node, in addition to their timeouts.
pub const BUSY_TIME_MAX: Duration = Duration::from_secs(60);

/// The reason why a timer has fired.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TimerKind {
    /// The operation is still waiting for replies. A read may now send a hedged request to another replica,
    /// and an operation that polls checks its state again.
    HedgeOrPoll,
    /// The operation has timed out.
    Deadline,
}

/// The timers of all operations, in one FIFO queue for each kind of delay, so that both setting a timer and
/// removing a due timer are O(1).
///
/// A queue with a constant delay is always sorted by due time. Only the queue of hedged requests has a
/// varying delay. (A hedged request is one that a slow read sends to an additional replica.) That delay
/// follows the recent latency of peers, so a timer can be queued behind one that is due later. Because the
/// delay changes slowly, such a timer fires only slightly late, which is harmless.
#[derive(Debug)]
pub(crate) struct Timers {
    /// The time at which each read sends its hedged request.
    pub(crate) hedges: VecDeque<(MonoMicros, OpId)>,
    /// The operations that poll, each with the time of its last poll.
    pub(crate) polls: VecDeque<(MonoMicros, OpId)>,
    /// The deadlines of reads, writes, transactions and local read-modify-writes, and of the first phase of
    /// `FLUSHDB`, which reads the clocks of all members.
    pub(crate) requests: Deadlines,
    /// The deadlines of forwarded read-modify-writes, whose timeout is slightly longer than that of local
    /// ones.
    pub(crate) forwards: Deadlines,
    /// The deadlines of key scans (one for each page of results), and of the second phase of `FLUSHDB`, in
    /// which all members store the version up to which rows count as deleted.
    pub(crate) scans: Deadlines,
    /// A deadline that falls between this time and `suspended_until` is postponed to the end of that period,
    /// but by at most [`BUSY_TIME_MAX`].
    suspended_since: MonoMicros,
    pub(crate) suspended_until: MonoMicros,
}

/// The operations that share one `timeout`, in the order of their start times.
#[derive(Debug)]
pub(crate) struct Deadlines {
    pub(crate) timeout: Duration,
    start_times: VecDeque<(MonoMicros, OpId)>,
}

impl Deadlines {
    fn with_timeout(timeout: Duration) -> Deadlines {
        Deadlines { timeout, start_times: VecDeque::new() }
    }

    /// Starts the timeout of `op`, and returns the deadline. An operation whose steps each have their own
    /// timeout calls this again for every step.
    pub(crate) fn start(&mut self, now: MonoMicros, op: OpId) -> MonoMicros {
        self.start_times.push_back((now, op));
        now + self.timeout
    }

    /// Sets another timer for `op`, whose deadline has been postponed to `deadline`.
    pub(crate) fn extend(&mut self, deadline: MonoMicros, op: OpId) {
        let timeout = u64::try_from(self.timeout.as_micros()).unwrap_or(u64::MAX);
        self.start_times.push_back((MonoMicros(deadline.0.saturating_sub(timeout)), op));
    }
}

impl Timers {
    pub(crate) fn new(timeout: Duration, scan_timeout: Duration) -> Timers {
        Timers {
            hedges: VecDeque::new(),
            polls: VecDeque::new(),
            requests: Deadlines::with_timeout(timeout),
            forwards: Deadlines::with_timeout(timeout + timeout / 4),
            scans: Deadlines::with_timeout(scan_timeout),
            suspended_since: MonoMicros::default(),
            suspended_until: MonoMicros::default(),
        }
    }

    /// Suspends timeouts from `start` on, or extends the suspension that was in effect at that time.
    pub(crate) fn suspend(&mut self, start: MonoMicros) {
        if start > self.suspended_until {
            self.suspended_since = start;
        }
        self.suspended_until = self.suspended_until.max(start + self.requests.timeout / 2);
    }

    /// The latest deadline that counts as passed at `now`. It is `now` unless timeouts are suspended.
    pub(crate) fn expired_until(&self, now: MonoMicros) -> MonoMicros {
        let earliest = MonoMicros(now.0.saturating_sub(BUSY_TIME_MAX.as_secs() * 1_000_000));
        if now < self.suspended_until { self.suspended_since.clamp(earliest, now) } else { now }
    }

    /// Whether the wall-clock `deadline` of a forwarded request counts as passed. The forwarding node receives
    /// the same reports of busy nodes, so it postpones its timeout too.
    pub(crate) fn has_expired(&self, deadline: UnixMillis, now: Now) -> bool {
        deadline.0.saturating_add((now.mono.0 - self.expired_until(now.mono).0) / 1_000) < now.wall.0
    }

    /// Removes and returns the next timer that is due at `now`. Also discards the timers of operations that
    /// are no longer in flight.
    pub(crate) fn pop_due(
        &mut self,
        now: MonoMicros,
        is_in_flight: impl Fn(OpId) -> bool,
    ) -> Option<(OpId, TimerKind)> {
        let grace = now.since(self.expired_until(now));
        for (queue, delay, kind) in [
            (&mut self.hedges, Duration::ZERO, TimerKind::HedgeOrPoll),
            (&mut self.polls, POLL_INTERVAL, TimerKind::HedgeOrPoll),
            (&mut self.requests.start_times, self.requests.timeout + grace, TimerKind::Deadline),
            (&mut self.forwards.start_times, self.forwards.timeout + grace, TimerKind::Deadline),
            (&mut self.scans.start_times, self.scans.timeout + grace, TimerKind::Deadline),
        ] {
            while let Some(&(at, op)) = queue.front() {
                let is_op_in_flight = is_in_flight(op);
                if is_op_in_flight && at + delay > now {
                    break;
                }
                queue.pop_front();
                if is_op_in_flight {
                    return Some((op, kind));
                }
            }
        }
        None
    }

    /// When the next timer is due. That timer may belong to an operation that has already ended.
    pub(crate) fn next_due_at(&self) -> Option<MonoMicros> {
        let hedges = self.hedges.front().map(|&(at, _)| at);
        let polls = self.polls.front().map(|&(at, _)| at + POLL_INTERVAL);
        let deadlines =
            self.deadlines().filter_map(|queue| Some(queue.start_times.front()?.0 + queue.timeout));
        let deadlines = deadlines.map(|at| self.suspended_until.clamp(at, at + BUSY_TIME_MAX));
        hedges.into_iter().chain(polls).chain(deadlines).min()
    }

    /// The start time of the oldest operation. As with [`Timers::next_due_at`], that operation may already
    /// have ended.
    pub(crate) fn oldest_start_time(&self) -> Option<MonoMicros> {
        self.deadlines().filter_map(|queue| Some(queue.start_times.front()?.0)).min()
    }

    fn deadlines(&self) -> impl Iterator<Item = &Deadlines> {
        [&self.requests, &self.forwards, &self.scans].into_iter()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn op(index: u32) -> OpId {
        OpId { index, generation: 1 }
    }

    fn timers() -> Timers {
        Timers::new(Duration::from_micros(100), Duration::from_micros(500))
    }

    #[test]
    fn timers_fire_when_due_and_only_for_operations_in_flight() {
        let mut timers = timers();
        for index in 0..4 {
            timers.requests.start(MonoMicros(u64::from(index)), op(index));
        }
        timers.hedges.push_back((MonoMicros(50), op(3)));
        assert_eq!(
            (timers.next_due_at(), timers.oldest_start_time()),
            (Some(MonoMicros(50)), Some(MonoMicros(0)))
        );
        let is_in_flight = |id: OpId| id.index != 1;
        assert_eq!(timers.pop_due(MonoMicros(49), is_in_flight), None);
        assert_eq!(timers.pop_due(MonoMicros(102), is_in_flight), Some((op(3), TimerKind::HedgeOrPoll)));
        assert_eq!(timers.pop_due(MonoMicros(102), is_in_flight), Some((op(0), TimerKind::Deadline)));
        assert_eq!(timers.pop_due(MonoMicros(102), is_in_flight), Some((op(2), TimerKind::Deadline)));
        assert_eq!(timers.pop_due(MonoMicros(102), is_in_flight), None);
        assert_eq!(
            (timers.next_due_at(), timers.oldest_start_time()),
            (Some(MonoMicros(103)), Some(MonoMicros(3)))
        );
    }

    #[test]
    fn a_suspension_does_not_cover_deadlines_that_passed_before_it_began() {
        let mut timers = timers();
        [1_000, 1_040, 1_080].into_iter().for_each(|at| timers.suspend(MonoMicros(at)));
        assert_eq!([1_129, 1_130].map(|now| timers.expired_until(MonoMicros(now)).0), [1_000, 1_130]);
        timers.suspend(MonoMicros(9_000));
        let now = Now { mono: MonoMicros(9_010), wall: UnixMillis(9) };
        assert!(timers.has_expired(UnixMillis(8), now) && !timers.has_expired(UnixMillis(9), now));
    }

    #[test]
    fn timers_of_ended_operations_are_discarded_before_they_are_due() {
        let mut timers = timers();
        timers.scans.start(MonoMicros(1_000), op(0));
        assert_eq!(timers.pop_due(MonoMicros(1), |_| false), None);
        assert_eq!((timers.next_due_at(), timers.oldest_start_time()), (None, None));
    }
}
