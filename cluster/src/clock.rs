//! The hybrid logical clock (HLC): one per node, shared by its workers.
//!
//! The algorithm is that of Kulkarni, Demirbas, Madappa, Avva and Leone, "Logical Physical Clocks and
//! Consistent Snapshots in Globally Distributed Databases" (2014), section 3.3. Timestamps have the compact
//! form of section 6: 48 bits of physical time and a 16-bit counter are packed into one integer, and are
//! compared as that integer. This implementation differs from the paper's basic algorithm in three ways:
//!
//! - The counter does not start at zero, but at a value proportional to the elapsed fraction of the current
//!   millisecond, so two nodes rarely produce equal timestamps.
//! - A new timestamp is `max(previous timestamp + 1, physical time)`. This is computed on the packed integer,
//!   so a counter that has reached its maximum carries into the milliseconds instead of overflowing.
//! - A remote timestamp too far ahead of the local physical time is rejected (as section 6 also proposes), so
//!   one wrong clock cannot drag the cluster into the future.
//!
//! The physical time in a timestamp is the *cluster time*: this node's system clock, as corrected by [clock
//! agreement](agreement) among the members. The cluster time is stored as an offset from the monotonic clock,
//! so it can be determined without reading the system clock. In a [`Now`], the field `wall` holds this
//! cluster time, not the uncorrected system clock.

pub mod agreement;
mod sample;

use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};

use gyre_storage::{Hlc, UnixMillis, Version};

use crate::message::ClockReading;
use crate::time::{MonoMicros, Now};

/// The default value of the *allowed skew*, which is how far a remote clock may be ahead of this node's
/// cluster time, in milliseconds.
pub const SKEW_MS_MAX_DEFAULT: u64 = 500;

/// A remote clock is too far ahead of this node's cluster time. The caller must reject the message that
/// carried the remote timestamp.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the sender's clock is {ahead_ms} ms ahead of ours, more than {allowed_ms} ms")]
pub struct ClockSkewError {
    /// How far the remote clock is ahead, in milliseconds.
    pub ahead_ms: u64,
    /// The allowed skew, in milliseconds.
    pub allowed_ms: u64,
}

/// A hybrid logical clock. Lock-free; share it by reference or `Arc`.
#[derive(Debug)]
pub struct HybridClock {
    /// The latest timestamp that this clock has generated or observed, as a packed integer.
    latest: AtomicU64,
    skew_ms_max: u64,
    /// The HLC value that a majority of members has reached, in milliseconds. See
    /// [`HybridClock::set_majority_hlc`].
    majority_hlc_ms: AtomicU64,
    /// Whether the cluster time is trusted. See [`HybridClock::is_trusted`].
    is_trusted: AtomicBool,
    /// The cluster time minus the monotonic clock, in microseconds.
    offset_us: AtomicI64,
}

impl Default for HybridClock {
    fn default() -> HybridClock {
        HybridClock::new(SKEW_MS_MAX_DEFAULT)
    }
}

impl HybridClock {
    /// Creates a clock at zero that rejects remote clocks more than `skew_ms_max` milliseconds ahead.
    pub const fn new(skew_ms_max: u64) -> HybridClock {
        HybridClock {
            latest: AtomicU64::new(0),
            skew_ms_max,
            majority_hlc_ms: AtomicU64::new(0),
            is_trusted: AtomicBool::new(true),
            offset_us: AtomicI64::new(0),
        }
    }

    /// Sets the cluster time to the monotonic clock plus `offset_us` microseconds.
    pub fn set_offset(&self, offset_us: i64) {
        self.offset_us.store(offset_us, Ordering::Relaxed);
    }

    /// Returns the monotonic time `mono` together with the cluster time at that instant.
    pub fn time_at(&self, mono: MonoMicros) -> Now {
        Now { mono, wall: UnixMillis(self.cluster_time_us(mono) / 1_000) }
    }

    /// The reply to a peer that asks for a reading of this node's clock at the monotonic time `mono`.
    /// `wall_us` is the uncorrected system clock, in microseconds since the Unix epoch.
    pub fn reading(&self, mono: MonoMicros, wall_us: u64) -> ClockReading {
        ClockReading { wall_us, cluster_time_us: self.is_trusted().then(|| self.cluster_time_us(mono)) }
    }

    fn cluster_time_us(&self, mono: MonoMicros) -> u64 {
        mono.0.saturating_add_signed(self.offset_us.load(Ordering::Relaxed))
    }

    /// The allowed clock skew between two members, in milliseconds.
    pub const fn skew_ms_max(&self) -> u64 {
        self.skew_ms_max
    }

    /// Whether the cluster time is *trusted*, that is, may be used for timestamps. A starting node does not
    /// trust its time until it has compared its clock with its peers' clocks, and it coordinates no requests
    /// until then. A new `HybridClock` is trusted until [`HybridClock::set_trusted`] changes that.
    pub fn is_trusted(&self) -> bool {
        self.is_trusted.load(Ordering::Relaxed)
    }

    /// Sets whether the cluster time is trusted.
    pub fn set_trusted(&self, is_trusted: bool) {
        self.is_trusted.store(is_trusted, Ordering::Relaxed);
    }

    /// Records the HLC value that a majority of members has reached. While that value is ahead of the cluster
    /// time, remote timestamps are checked for skew against that value instead of the cluster time.
    ///
    /// The majority's HLC is ahead if the system clocks of a majority were set too far forward and have since
    /// been corrected: the cluster time goes back, but the members' HLCs never do. Checking against the
    /// cluster time would then reject the messages of most members, and the cluster could not work.
    pub fn set_majority_hlc(&self, majority_hlc: Hlc) {
        self.majority_hlc_ms.store(majority_hlc.millis(), Ordering::Relaxed);
    }

    /// Generates a timestamp for an event at `cluster_time`. The timestamp is greater than every timestamp
    /// previously generated or observed on any thread, and never behind `cluster_time`. The clock must be
    /// [trusted](HybridClock::is_trusted).
    ///
    /// # Panics
    /// In the year 10889, when the milliseconds no longer fit in 48 bits. Wrapping around is not an option,
    /// because a timestamp must never repeat.
    pub fn stamp(&self, cluster_time: UnixMillis) -> Hlc {
        self.stamp_at_least(Hlc::from_millis(cluster_time.0))
    }

    /// Like [`stamp`](HybridClock::stamp), but with microsecond precision if `now` was obtained from this
    /// clock's method [`time_at`](HybridClock::time_at). The timestamp's counter then holds the fraction of
    /// the millisecond.
    ///
    /// Timestamps from two nodes are thus in the same order as the events that they record, unless the events
    /// are closer together than the clock skew.
    pub fn stamp_precisely(&self, now: Now) -> Hlc {
        const COUNTS_PER_MICROSECOND: u64 = (1 << 16) / 1_000;
        let (cluster_time_us, millisecond_start) =
            (self.cluster_time_us(now.mono), Hlc::from_millis(now.wall.0));
        let is_from_this_clock = cluster_time_us / 1_000 == now.wall.0;
        self.stamp_at_least(Hlc(millisecond_start.0
            + if is_from_this_clock { cluster_time_us % 1_000 * COUNTS_PER_MICROSECOND } else { 0 }))
    }

    fn stamp_at_least(&self, minimum: Hlc) -> Hlc {
        debug_assert!(self.is_trusted(), "timestamp requested before the cluster time is trusted");
        self.advance(minimum)
    }

    /// Generates the smallest timestamp that is at least `minimum` and greater than all earlier timestamps.
    fn advance(&self, Hlc(minimum): Hlc) -> Hlc {
        let mut latest = self.latest.load(Ordering::Acquire);
        loop {
            assert!(latest < u64::MAX, "the hybrid clock is exhausted: 48 bits of milliseconds are used up");
            let next = minimum.max(latest + 1);
            match self.latest.compare_exchange_weak(latest, next, Ordering::AcqRel, Ordering::Acquire) {
                Ok(_) => return Hlc(next),
                Err(current) => latest = current,
            }
        }
    }

    /// Generates a version that has the node ID `node` and is greater than `newest_read`. Use this method for
    /// a row that is computed from a read, where `newest_read` is the newest version that was read.
    ///
    /// If `newest_read` is so far in the future that the clock rejects it, the result has the timestamp of
    /// `newest_read` plus one, and the clock is not advanced to that timestamp.
    pub fn stamp_after(&self, now: Now, node: u64, newest_read: Version) -> Version {
        let version = Version { hlc: self.stamp_precisely(now), node };
        if version > newest_read {
            return version;
        }
        if self.observe(newest_read.hlc, now.wall).is_ok() {
            return Version { hlc: self.stamp_precisely(now), node };
        }
        Version { hlc: Hlc(newest_read.hlc.0.saturating_add(1)), node }
    }

    /// Advances the clock to `remote`, a timestamp received in a message, so that every timestamp generated
    /// afterward is greater than `remote`. If the clock has already reached `remote`, nothing changes, and
    /// the skew is not checked.
    ///
    /// # Errors
    /// [`ClockSkewError`] if `remote` is too far ahead of `cluster_time`. The clock is then unchanged.
    pub fn observe(&self, remote: Hlc, cluster_time: UnixMillis) -> Result<(), ClockSkewError> {
        if remote <= self.latest() {
            return Ok(());
        }
        let reference_ms = cluster_time.0.max(self.majority_hlc_ms.load(Ordering::Relaxed));
        if remote.millis().saturating_sub(reference_ms) > self.skew_ms_max {
            let ahead_ms = remote.millis().saturating_sub(cluster_time.0);
            return Err(ClockSkewError { ahead_ms, allowed_ms: self.skew_ms_max });
        }
        self.raise_to(remote);
        Ok(())
    }

    /// Returns a value that is greater than every timestamp generated or observed so far, and less than every
    /// timestamp generated later. A caller uses such a *mark* to tell later whether a timestamp was generated
    /// before or after this call, for example before or after the caller read some data.
    ///
    /// If the cluster time is trusted, the result is an ordinary timestamp. Otherwise `cluster_time` is
    /// ignored, and the result is the latest timestamp plus one.
    pub fn mark(&self, cluster_time: UnixMillis) -> Hlc {
        self.advance(if self.is_trusted() { Hlc::from_millis(cluster_time.0) } else { Hlc::ZERO })
    }

    /// The latest timestamp generated or observed, without advancing the clock. Outgoing messages carry it.
    pub fn latest(&self) -> Hlc {
        Hlc(self.latest.load(Ordering::Acquire))
    }

    /// Raises the clock to at least `minimum`, with no skew check.
    ///
    /// Called at startup with the persisted upper bound of the timestamps that the node has issued, so that
    /// timestamps cannot go backward if the system clock was set back while the node was down.
    pub fn raise_to(&self, minimum: Hlc) {
        self.latest.fetch_max(minimum.0, Ordering::AcqRel);
    }

    /// How far the HLC is ahead of `cluster_time`, in milliseconds. If the result exceeds the allowed skew,
    /// peers reject this node's messages.
    pub fn ahead_ms(&self, cluster_time: UnixMillis) -> u64 {
        self.latest().millis().saturating_sub(cluster_time.0)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::thread;

    use proptest::prelude::*;

    use super::*;

    #[test]
    fn timestamps_follow_the_cluster_time_and_are_ordered_by_a_counter_within_one_millisecond() {
        let clock = HybridClock::default();
        assert_eq!(clock.stamp(UnixMillis(7)), Hlc(7 << 16));
        assert_eq!(clock.stamp(UnixMillis(7)), Hlc((7 << 16) + 1));
        assert_eq!(clock.stamp(UnixMillis(5)), Hlc((7 << 16) + 2));
        assert_eq!(clock.stamp(UnixMillis(8)), Hlc(8 << 16));
        assert_eq!(clock.latest(), Hlc(8 << 16));
    }

    #[test]
    fn cluster_time_follows_the_monotonic_clock_and_is_reported_to_peers_only_when_trusted() {
        let (clock, mono) = (HybridClock::default(), MonoMicros(2_000));
        clock.set_offset(5_000_000);
        assert_eq!(clock.time_at(mono), Now { mono, wall: UnixMillis(5_002) });
        // One microsecond corresponds to 65 steps of the 16-bit counter.
        assert_eq!(clock.stamp_precisely(clock.time_at(MonoMicros(2_750))), Hlc((5_002 << 16) + 750 * 65));
        assert_eq!(clock.reading(mono, 7), ClockReading { wall_us: 7, cluster_time_us: Some(5_002_000) });
        clock.set_trusted(false);
        assert_eq!(clock.reading(mono, 7).cluster_time_us, None);
    }

    #[test]
    fn a_counter_at_its_maximum_carries_into_the_milliseconds() {
        let clock = HybridClock::default();
        clock.raise_to(Hlc((3 << 16) | 0xffff));
        assert_eq!(clock.stamp(UnixMillis(3)), Hlc(4 << 16));
        assert_eq!(clock.ahead_ms(UnixMillis(3)), 1);
    }

    #[test]
    fn a_timestamp_too_far_ahead_is_rejected_without_advancing_the_clock() {
        let clock = HybridClock::new(500);
        clock.stamp(UnixMillis(1_000));
        let before = clock.latest();
        let too_far_ahead = Hlc::from_millis(1_501);
        assert_eq!(
            clock.observe(too_far_ahead, UnixMillis(1_000)),
            Err(ClockSkewError { ahead_ms: 501, allowed_ms: 500 })
        );
        assert_eq!(clock.latest(), before);
        assert_eq!(clock.observe(Hlc::from_millis(1_500), UnixMillis(1_000)), Ok(()));
        assert_eq!(clock.latest(), Hlc::from_millis(1_500));
        assert!(clock.observe(Hlc(u64::MAX), UnixMillis(0)).is_err());
    }

    #[test]
    fn skew_is_measured_from_the_hlc_of_a_majority_and_timestamps_behind_the_clock_are_accepted() {
        let (clock, cluster_time) = (HybridClock::new(500), UnixMillis(1_000));
        clock.set_majority_hlc(Hlc::from_millis(9_000));
        assert!(clock.observe(Hlc::from_millis(9_501), cluster_time).is_err());
        assert_eq!(clock.observe(Hlc::from_millis(9_500), cluster_time), Ok(()));
        clock.set_majority_hlc(Hlc::ZERO);
        assert!(clock.observe(Hlc::from_millis(9_501), cluster_time).is_err());
        assert_eq!(
            clock.observe(Hlc::from_millis(9_400), cluster_time),
            Ok(()),
            "a timestamp that the clock has already passed is accepted"
        );
        assert_eq!(clock.latest(), Hlc::from_millis(9_500));
    }

    #[test]
    fn a_mark_ignores_the_cluster_time_while_that_time_is_not_trusted() {
        let (clock, untrusted_time) = (HybridClock::default(), UnixMillis(3_600_000));
        clock.raise_to(Hlc::from_millis(1_000));
        clock.set_trusted(false);
        assert_eq!(clock.mark(untrusted_time), Hlc((1_000 << 16) + 1));
        assert_eq!(clock.mark(untrusted_time), Hlc((1_000 << 16) + 2), "successive marks differ");
        clock.set_trusted(true);
        assert_eq!(clock.mark(UnixMillis(2_000)), Hlc::from_millis(2_000));
        assert!(clock.stamp(UnixMillis(2_000)) > Hlc::from_millis(2_000));
    }

    #[test]
    fn timestamps_do_not_go_backward_when_the_system_clock_is_set_back() {
        let clock = HybridClock::default();
        clock.raise_to(Hlc::from_millis(9_000));
        assert!(clock.stamp(UnixMillis(10)) > Hlc::from_millis(9_000));
        assert_eq!(clock.ahead_ms(UnixMillis(10)), 8_990);
    }

    #[test]
    fn timestamps_are_unique_across_threads() {
        const THREADS: u64 = 4;
        const STAMPS_PER_THREAD: u64 = 5_000;
        let clock = HybridClock::default();
        let generated: Vec<Vec<Hlc>> = thread::scope(|scope| {
            let workers: Vec<_> = (0..THREADS)
                .map(|thread_index| {
                    let clock = &clock;
                    scope.spawn(move || {
                        (0..STAMPS_PER_THREAD)
                            .map(|i| clock.stamp(UnixMillis(i / 100 + thread_index)))
                            .collect::<Vec<Hlc>>()
                    })
                })
                .collect();
            workers.into_iter().map(|worker| worker.join().unwrap()).collect()
        });
        for thread_stamps in &generated {
            assert!(thread_stamps.is_sorted_by(|a, b| a < b));
        }
        let distinct: BTreeSet<Hlc> = generated.into_iter().flatten().collect();
        assert_eq!(distinct.len() as u64, THREADS * STAMPS_PER_THREAD);
    }

    #[derive(Clone, Copy, Debug)]
    enum Step {
        Stamp { cluster_time: u64 },
        Observe { remote: u64, cluster_time: u64 },
        Raise { minimum: u64 },
    }

    fn step() -> impl Strategy<Value = Step> {
        let ms = 0u64..2_000;
        prop_oneof![
            ms.clone().prop_map(|cluster_time| Step::Stamp { cluster_time }),
            (0u64..2_000 << 16, ms).prop_map(|(remote, cluster_time)| Step::Observe { remote, cluster_time }),
            (0u64..2_000 << 16).prop_map(|minimum| Step::Raise { minimum }),
        ]
    }

    proptest! {
        #[test]
        fn a_timestamp_exceeds_all_earlier_ones(steps in proptest::collection::vec(step(), 1..60)) {
            let clock = HybridClock::new(500);
            let mut greatest = None;
            for step in steps {
                match step {
                    Step::Stamp { cluster_time } => {
                        let stamp = clock.stamp(UnixMillis(cluster_time));
                        prop_assert!(Some(stamp) > greatest && stamp >= Hlc::from_millis(cluster_time));
                        greatest = Some(stamp);
                    }
                    Step::Observe { remote, cluster_time } => {
                        let is_in_the_past = Some(Hlc(remote)) <= greatest;
                        let is_accepted = clock.observe(Hlc(remote), UnixMillis(cluster_time)).is_ok();
                        let is_within_allowed_skew = Hlc(remote).millis() <= cluster_time + 500;
                        prop_assert_eq!(is_accepted, is_in_the_past || is_within_allowed_skew);
                        greatest = if is_accepted { greatest.max(Some(Hlc(remote))) } else { greatest };
                    }
                    Step::Raise { minimum } => {
                        clock.raise_to(Hlc(minimum));
                        greatest = greatest.max(Some(Hlc(minimum)));
                    }
                }
                prop_assert_eq!(clock.latest(), greatest.unwrap_or(Hlc::ZERO));
            }
        }
    }
}
