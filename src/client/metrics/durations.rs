//! How long calls took, in histograms whose buckets are at most an eighth as wide as their values.

use histogram::{AtomicHistogram, Config, Histogram};
use serde::{Deserialize, Serialize};

/// 2^3 buckets for each doubling, up to 2^32 microseconds: over an hour.
const SHAPE: Config = match Config::new(3, 32) {
    Ok(shape) => shape,
    Err(_) => panic!("the maximum value power must exceed the grouping power"),
};

/// Takes durations in, without a lock.
pub struct Recorder(AtomicHistogram);

impl Default for Recorder {
    fn default() -> Self {
        Recorder(AtomicHistogram::with_config(&SHAPE))
    }
}

impl Recorder {
    /// Takes in how long a call took.
    #[inline]
    pub fn record(&self, micros: u64) {
        // Buckets end just below a power of two, but queries use it as an inclusive bound, so subtract one.
        let value = micros.saturating_sub(1).min(u64::from(u32::MAX));
        self.0.increment(value).expect("the histogram covers the range of u32");
    }

    /// What was recorded so far.
    pub fn durations(&self) -> Durations {
        Durations(self.0.load())
    }
}

/// Durations at rest.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(into = "Vec<u32>", try_from = "Vec<u32>")]
pub struct Durations(Histogram);

impl Default for Durations {
    fn default() -> Self {
        Durations(Histogram::with_config(&SHAPE))
    }
}

/// The count of each bucket, as other nodes are told those of a few seconds. Sums of them cannot overflow.
impl From<Durations> for Vec<u32> {
    fn from(durations: Durations) -> Vec<u32> {
        durations.0.as_slice().iter().map(|count| u32::try_from(*count).unwrap_or(u32::MAX)).collect()
    }
}

impl TryFrom<Vec<u32>> for Durations {
    type Error = histogram::Error;

    fn try_from(counts: Vec<u32>) -> Result<Durations, Self::Error> {
        let counts = counts.into_iter().map(u64::from).collect();
        Histogram::from_buckets(SHAPE.grouping_power(), SHAPE.max_value_power(), counts).map(Durations)
    }
}

impl Durations {
    /// How many there are.
    pub fn count(&self) -> u64 {
        self.0.as_slice().iter().sum()
    }

    /// These and `others`.
    pub fn with(&self, others: &Durations) -> Durations {
        Durations(self.0.wrapping_add(&others.0).expect("all histograms have the same buckets"))
    }

    /// What was recorded since `earlier`.
    pub fn since(&self, earlier: &Durations) -> Durations {
        Durations(self.0.wrapping_sub(&earlier.0).expect("all histograms have the same buckets"))
    }

    /// The microseconds that a `share` (0 to 1) of all calls did not exceed, rounded up to the end of their bucket; 0
    /// when there were no calls.
    pub fn quantile(&self, share: f64) -> u64 {
        let bucket = self.0.quantile_bucket(share).expect("a quantile is between 0 and 1");
        bucket.map_or(0, |bucket| bucket.end() + 1)
    }

    /// How many took at most 2^`exponent` microseconds.
    pub fn at_most_power_of_two(&self, exponent: u32) -> u64 {
        let within = self.0.iter().take_while(|bucket| bucket.end() < 1 << exponent);
        within.map(|bucket| bucket.count()).sum()
    }

    /// `(2^k, calls that took at most 2^k)` in microseconds, for the powers between which calls fall: what
    /// `LATENCY HISTOGRAM` answers.
    pub fn powers_of_two(&self) -> Vec<(u64, u64)> {
        let counts = (0..=32).map(|exponent| (1 << exponent, self.at_most_power_of_two(exponent)));
        let mut out: Vec<(u64, u64)> = counts.filter(|(_, count)| *count > 0).collect();
        out.dedup_by_key(|(_, count)| *count);
        out
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(micros: &[u64]) -> Durations {
        let recorder = Recorder::default();
        micros.iter().for_each(|micros| recorder.record(*micros));
        recorder.durations()
    }

    #[test]
    fn quantiles_are_the_nearest_rank() {
        let durations = of(&[1, 2, 3, 4, 5, 6, 7, 8, 8, 1000]);
        assert_eq!(durations.quantile(0.5), 5);
        assert_eq!(durations.quantile(0.9), 8);
        assert_eq!(durations.quantile(0.999), 1024);
        assert_eq!(of(&[]).quantile(0.5), 0);
    }

    #[test]
    fn quantiles_are_at_most_an_eighth_above_their_values() {
        for micros in (9_u64..1_000_000).step_by(997) {
            let shown = of(&[micros]).quantile(1.0);
            assert!(shown >= micros && (shown - micros) * 8 <= micros, "{micros} is reported as {shown}");
        }
    }

    #[test]
    fn powers_of_two_are_cumulative_and_end_with_all_values() {
        assert_eq!(
            of(&[0, 1, 2, 3, 1024, 1025]).powers_of_two(),
            [(1, 2), (2, 3), (4, 4), (1024, 5), (2048, 6)]
        );
        assert_eq!(of(&[]).powers_of_two(), []);
        assert_eq!(of(&[u64::MAX]).powers_of_two(), [(1 << 32, 1)]);
    }

    #[test]
    fn what_was_there_before_is_taken_off() {
        let (before, more) = (of(&[5, 100]), of(&[100, 7]));
        let after = of(&[5, 100, 100, 7]);
        assert_eq!(after.since(&before), more);
        assert_eq!(before.with(&more), after);
    }
}
