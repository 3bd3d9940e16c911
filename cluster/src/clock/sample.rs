//! A *sample* is a measurement of one peer's clock, taken with Cristian's algorithm ("Probabilistic Clock
//! Synchronization", 1989).
//!
//! This node sends a request, the *probe*, and the peer replies with a reading of its clock. The peer took
//! that reading at some point during the round trip. The reading is assumed to be from the midpoint, so the
//! error is at most half the round trip, even if the two directions had very different delays.
//!
//! As in NTP's clock filter (RFC 5905, section 10), the sample with the shortest round trip is kept until its
//! error bound, which grows with age, is no better than that of a new sample. A delayed reply therefore never
//! degrades the estimate. However, a new sample that contradicts the old one shows that the peer's clock has
//! been changed, so the new sample replaces the old one.

use gyre_storage::Hlc;

use crate::message::ClockReading;
use crate::time::MonoMicros;

/// The highest rate at which two clocks are assumed to drift apart, in parts per million (microseconds per
/// second). A quartz clock drifts far less, but two clocks can diverge this fast while NTP is gradually
/// correcting (slewing) them.
const DRIFT_PPM: u64 = 1_000;

/// A clock measurement with its error bound.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Sample {
    /// The peer's wall clock minus the local monotonic clock, in microseconds.
    pub(super) offset_us: i64,
    /// Error bound of `offset_us` at the time of measurement, in microseconds.
    error_us: u64,
    measured_at: MonoMicros,
    /// When the peer last replied. This is later than `measured_at` if the offset from an earlier, more
    /// precise measurement has been kept.
    responded_at: MonoMicros,
    /// The peer's cluster time (the time that it uses for timestamps, which may differ from its wall clock)
    /// minus its wall clock, or `None` if the peer has no cluster time yet.
    pub(super) correction_us: Option<i64>,
    /// The peer's hybrid logical clock.
    pub(super) hlc: Hlc,
}

impl Sample {
    /// Creates a sample from a reply received at `now` to a probe sent at `sent_at`.
    pub(super) fn new(sent_at: MonoMicros, now: MonoMicros, reading: ClockReading, hlc: Hlc) -> Sample {
        let half_round_trip = now.micros_since(sent_at) / 2;
        let midpoint = to_signed(sent_at.0.saturating_add(half_round_trip));
        Sample {
            offset_us: to_signed(reading.wall_us).saturating_sub(midpoint),
            error_us: half_round_trip + 1,
            measured_at: now,
            responded_at: now,
            correction_us: reading
                .cluster_time_us
                .map(|time| to_signed(time).saturating_sub(to_signed(reading.wall_us))),
            hlc,
        }
    }

    /// Error bound of [`Sample::offset_us`] at `now`, in microseconds.
    pub(super) fn error_us(&self, now: MonoMicros) -> u64 {
        self.error_us + now.micros_since(self.measured_at) / 1_000_000 * DRIFT_PPM
    }

    /// Time since the peer last replied, in microseconds.
    pub(super) fn age_us(&self, now: MonoMicros) -> u64 {
        now.micros_since(self.responded_at)
    }

    /// Combines this sample with `newer`, keeping the more precise offset unless the two contradict each
    /// other.
    pub(super) fn combine(self, newer: Sample, now: MonoMicros) -> Sample {
        let is_less_precise = newer.error_us > self.error_us(now);
        let difference = self.offset_us.abs_diff(newer.offset_us);
        if is_less_precise && difference <= newer.error_us + self.error_us(now) {
            return Sample {
                offset_us: self.offset_us,
                error_us: self.error_us,
                measured_at: self.measured_at,
                ..newer
            };
        }
        newer
    }

    /// The peer's true offset lies in the interval given by the measured offset plus or minus the error
    /// bound. Returns the value in that interval that is nearest to `reference_offset_us`. If
    /// `reference_offset_us` itself lies in the interval, it is returned unchanged.
    pub(super) fn nearest_to(&self, reference_offset_us: i64, now: MonoMicros) -> i64 {
        let error = to_signed(self.error_us(now));
        reference_offset_us.clamp(self.offset_us.saturating_sub(error), self.offset_us.saturating_add(error))
    }
}

pub(super) fn to_signed(micros: u64) -> i64 {
    i64::try_from(micros).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const SECOND: u64 = 1_000_000;

    fn at(micros: u64) -> MonoMicros {
        MonoMicros(micros)
    }

    /// A sample from a peer whose wall clock is `offset` ahead of the local monotonic clock. The probe takes
    /// `request_us` microseconds, and the reply takes `reply_us`.
    fn measure_peer(sent_at: u64, request_us: u64, reply_us: u64, offset: u64) -> Sample {
        let reading = ClockReading { wall_us: sent_at + request_us + offset, cluster_time_us: None };
        Sample::new(at(sent_at), at(sent_at + request_us + reply_us), reading, Hlc::ZERO)
    }

    proptest! {
        #[test]
        fn the_true_offset_is_within_the_error_bound_even_if_the_delays_are_asymmetric(
            sent_at in 0..SECOND, request_us in 0..SECOND, reply_us in 0..SECOND, offset in 0..1_000 * SECOND,
        ) {
            let sample = measure_peer(sent_at, request_us, reply_us, offset);
            let error = sample.offset_us.abs_diff(to_signed(offset));
            prop_assert!(error <= sample.error_us(at(sent_at + request_us + reply_us)));
            prop_assert!(sample.error_us(at(sent_at + request_us + reply_us)) <= (request_us + reply_us) / 2 + 1);
        }

        #[test]
        fn delayed_responses_never_degrade_the_estimate(
            round_trips in proptest::collection::vec((0..SECOND, 0..SECOND), 1..20),
        ) {
            let offset = 77 * SECOND;
            let mut kept_sample: Option<Sample> = None;
            let mut best_error = u64::MAX;
            for (index, (request_us, reply_us)) in round_trips.into_iter().enumerate() {
                let sent_at = index as u64 * SECOND;
                let now = at(sent_at + request_us + reply_us);
                let sample = measure_peer(sent_at, request_us, reply_us, offset);
                // The error bound grows with age, and less than three seconds pass between two replies.
                best_error = best_error.saturating_add(DRIFT_PPM * 3).min(sample.error_us(now));
                let combined_sample = kept_sample.map_or(sample, |kept_sample| kept_sample.combine(sample, now));
                prop_assert!(combined_sample.error_us(now) <= best_error, "{} after {best_error}", combined_sample.error_us(now));
                prop_assert!(combined_sample.offset_us.abs_diff(to_signed(offset)) <= combined_sample.error_us(now));
                kept_sample = Some(combined_sample);
            }
        }
    }

    #[test]
    fn a_slow_response_replaces_a_more_precise_sample_only_if_the_clock_has_jumped() {
        let precise_sample = measure_peer(0, 100, 100, 5_000 * SECOND);
        let now = at(10 * SECOND + 600_000);
        let jumped_sample = measure_peer(10 * SECOND, 500_000, 100_000, 1_400 * SECOND);
        assert_eq!(precise_sample.combine(jumped_sample, now), jumped_sample);
        let consistent_sample = measure_peer(10 * SECOND, 500_000, 100_000, 5_000 * SECOND);
        assert_eq!(precise_sample.combine(consistent_sample, now).offset_us, precise_sample.offset_us);
        let more_precise_sample = measure_peer(10 * SECOND, 20, 20, 5_000 * SECOND);
        assert_eq!(precise_sample.combine(more_precise_sample, now), more_precise_sample);
    }

    #[test]
    fn nearest_to_clamps_an_offset_to_the_error_bound_of_the_sample() {
        let sample = measure_peer(0, 100, 300, 10 * SECOND);
        let now = at(400);
        // The error bound is half of the round trip of 400 microseconds, plus one for rounding.
        let (offset, error) = (sample.offset_us, 201);
        assert_eq!(sample.nearest_to(offset + 150, now), offset + 150);
        assert_eq!(sample.nearest_to(0, now), offset - error);
        assert_eq!(sample.nearest_to(i64::MAX, now), offset + error);
    }
}
