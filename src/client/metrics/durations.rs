//! Histograms of command durations. A duration that is read from a histogram is rounded up, and exceeds the
//! actual duration by at most 12.5 percent.

use histogram::{AtomicHistogram, Config, Histogram};
use serde::{Deserialize, Serialize};

/// 2^3 buckets per power of two, up to 2^32 microseconds (over an hour).
const BUCKET_CONFIG: Config = match Config::new(3, 32) {
    Ok(config) => config,
    Err(_) => panic!("the maximum value power must exceed the grouping power"),
};

/// A lock-free histogram that records durations.
pub struct DurationRecorder(AtomicHistogram);

impl Default for DurationRecorder {
    fn default() -> Self {
        DurationRecorder(AtomicHistogram::with_config(&BUCKET_CONFIG))
    }
}

impl DurationRecorder {
    /// Records one duration.
    #[inline]
    pub fn record(&self, micros: u64) {
        // Queries ask how many durations were at most 2^k microseconds, but the histogram's buckets end at
        // 2^k - 1. Storing each duration minus one makes the two bounds coincide.
        let value = micros.saturating_sub(1).min(u64::from(u32::MAX));
        self.0.increment(value).expect("the histogram covers the range of u32");
    }

    /// A snapshot of the durations recorded so far.
    pub fn durations(&self) -> DurationHistogram {
        DurationHistogram(self.0.load())
    }
}

/// An immutable histogram of durations.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(into = "Vec<u32>", try_from = "Vec<u32>")]
pub struct DurationHistogram(Histogram);

impl Default for DurationHistogram {
    fn default() -> Self {
        DurationHistogram(Histogram::with_config(&BUCKET_CONFIG))
    }
}

/// The serialized form: the count of each bucket. The histograms that nodes exchange cover only the calls of
/// the last few seconds, so a count fits in a `u32`. Limiting the counts to `u32` also ensures that their sum
/// cannot overflow a `u64` on the node that receives the histograms.
impl From<DurationHistogram> for Vec<u32> {
    fn from(durations: DurationHistogram) -> Vec<u32> {
        durations.0.as_slice().iter().map(|count| u32::try_from(*count).unwrap_or(u32::MAX)).collect()
    }
}

impl TryFrom<Vec<u32>> for DurationHistogram {
    type Error = histogram::Error;

    fn try_from(counts: Vec<u32>) -> Result<DurationHistogram, Self::Error> {
        let counts = counts.into_iter().map(u64::from).collect();
        Histogram::from_buckets(BUCKET_CONFIG.grouping_power(), BUCKET_CONFIG.max_value_power(), counts)
            .map(DurationHistogram)
    }
}

impl DurationHistogram {
    /// The number of recorded durations.
    pub fn count(&self) -> u64 {
        self.0.as_slice().iter().sum()
    }

    /// The sum of this histogram and `other`.
    pub fn merged(&self, other: &DurationHistogram) -> DurationHistogram {
        DurationHistogram(self.0.wrapping_add(&other.0).expect("all histograms have the same buckets"))
    }

    /// The durations recorded since the snapshot `earlier`.
    pub fn since(&self, earlier: &DurationHistogram) -> DurationHistogram {
        DurationHistogram(self.0.wrapping_sub(&earlier.0).expect("all histograms have the same buckets"))
    }

    /// The given quantile of the durations, in microseconds, rounded up to the end of its bucket. `fraction`
    /// is between 0 and 1: for example, 0.99 selects the 99th percentile. Returns 0 if the histogram is
    /// empty.
    pub fn quantile(&self, fraction: f64) -> u64 {
        let bucket = self.0.quantile_bucket(fraction).expect("a quantile is between 0 and 1");
        bucket.map_or(0, |bucket| bucket.end() + 1)
    }

    /// The number of calls that took at most 2^`exponent` microseconds.
    pub fn count_up_to_power_of_two(&self, exponent: u32) -> u64 {
        let buckets_within_bound = self.0.iter().take_while(|bucket| bucket.end() < 1 << exponent);
        buckets_within_bound.map(|bucket| bucket.count()).sum()
    }

    /// The cumulative counts for `LATENCY HISTOGRAM`: `(2^k, calls that took at most 2^k microseconds)`, for
    /// each power of two whose count is greater than that of the previous power.
    pub fn cumulative_counts(&self) -> Vec<(u64, u64)> {
        let counts = (0..=32).map(|exponent| (1 << exponent, self.count_up_to_power_of_two(exponent)));
        let mut increasing_counts: Vec<(u64, u64)> = counts.filter(|(_, count)| *count > 0).collect();
        increasing_counts.dedup_by_key(|(_, count)| *count);
        increasing_counts
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn histogram_of(micros: &[u64]) -> DurationHistogram {
        let recorder = DurationRecorder::default();
        micros.iter().for_each(|micros| recorder.record(*micros));
        recorder.durations()
    }

    #[test]
    fn quantiles_are_computed_by_the_nearest_rank_method() {
        let durations = histogram_of(&[1, 2, 3, 4, 5, 6, 7, 8, 8, 1000]);
        assert_eq!(durations.quantile(0.5), 5);
        assert_eq!(durations.quantile(0.9), 8);
        assert_eq!(durations.quantile(0.999), 1024);
        assert_eq!(histogram_of(&[]).quantile(0.5), 0);
    }

    #[test]
    fn a_reported_quantile_exceeds_the_actual_duration_by_at_most_an_eighth() {
        for micros in (9_u64..1_000_000).step_by(997) {
            let reported = histogram_of(&[micros]).quantile(1.0);
            assert!(
                reported >= micros && (reported - micros) * 8 <= micros,
                "{micros} is reported as {reported}"
            );
        }
    }

    #[test]
    fn the_counts_by_power_of_two_are_cumulative_and_the_last_one_includes_all_durations() {
        assert_eq!(
            histogram_of(&[0, 1, 2, 3, 1024, 1025]).cumulative_counts(),
            [(1, 2), (2, 3), (4, 4), (1024, 5), (2048, 6)]
        );
        assert_eq!(histogram_of(&[]).cumulative_counts(), []);
        assert_eq!(histogram_of(&[u64::MAX]).cumulative_counts(), [(1 << 32, 1)]);
    }

    #[test]
    fn histograms_can_be_subtracted_and_merged() {
        let (before, added_durations) = (histogram_of(&[5, 100]), histogram_of(&[100, 7]));
        let after = histogram_of(&[5, 100, 100, 7]);
        assert_eq!(after.since(&before), added_durations);
        assert_eq!(before.merged(&added_durations), after);
    }
}
