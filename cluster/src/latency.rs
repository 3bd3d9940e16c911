//! Estimates how long peers take to reply. If a read takes longer than the estimate, its coordinator sends a
//! *hedged request*: it asks an additional replica. Cassandra calls this a speculative retry.

use histogram::{Config, Histogram};

/// Four buckets per power of two, up to 2^32 microseconds.
const HISTOGRAM_CONFIG: Config = match Config::new(2, 32) {
    Ok(config) => config,
    Err(_) => panic!("the histogram's maximum power must exceed its grouping power"),
};
/// When the histogram holds this many samples, the counts of all buckets are halved, so that older samples
/// lose weight.
const DECAY_THRESHOLD_SAMPLES: u64 = 4_096;
/// Minimum number of samples for a meaningful 99th percentile.
const SAMPLES_MIN: u64 = 100;
/// Number of samples between recomputations of the estimate.
const RECOMPUTE_INTERVAL_SAMPLES: u64 = 64;

/// A decaying histogram of latencies: its counts are halved whenever their sum reaches 4,096, so that the
/// estimate reflects the last few thousand samples. (Cassandra's `SPECULATIVE_RETRY 99p` keeps an
/// exponentially decaying reservoir per table instead.)
#[derive(Clone, Debug)]
pub struct LatencyEstimator {
    recent_latencies: Histogram,
    sample_count: u64,
    /// The estimate, which is recomputed every [`RECOMPUTE_INTERVAL_SAMPLES`] samples. It is cached because
    /// every read uses it.
    p99: Option<u64>,
}

impl Default for LatencyEstimator {
    fn default() -> Self {
        LatencyEstimator {
            recent_latencies: Histogram::with_config(&HISTOGRAM_CONFIG),
            sample_count: 0,
            p99: None,
        }
    }
}

impl LatencyEstimator {
    /// Records a reply that took `micros` microseconds.
    pub fn record(&mut self, micros: u64) {
        self.recent_latencies
            .increment(micros.min(u64::from(u32::MAX)))
            .expect("the histogram covers the range of u32");
        self.sample_count += 1;
        if self.sample_count >= DECAY_THRESHOLD_SAMPLES {
            self.recent_latencies.as_mut_slice().iter_mut().for_each(|count| *count /= 2);
            self.sample_count = self.recent_latencies.as_slice().iter().sum();
        }
        if self.sample_count.is_multiple_of(RECOMPUTE_INTERVAL_SAMPLES) {
            let bucket =
                self.recent_latencies.quantile_bucket(0.99).expect("the quantile is between 0 and 1");
            self.p99 = bucket.filter(|_| self.sample_count >= SAMPLES_MIN).map(|bucket| bucket.end() + 1);
        }
    }

    /// The 99th percentile latency in microseconds, rounded up to the end of its bucket. `None` until there
    /// are enough samples.
    pub fn p99(&self) -> Option<u64> {
        self.p99
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_99th_percentile_ignores_the_slowest_one_percent_of_samples() {
        let mut latency = LatencyEstimator::default();
        for sample in 0..1_000 {
            latency.record(if sample % 200 == 0 { 50_000 } else { 300 });
        }
        assert!((300..400).contains(&latency.p99().unwrap()));
        for sample in 0..1_000 {
            latency.record(if sample % 20 == 0 { 50_000 } else { 300 });
        }
        assert!((50_000..65_000).contains(&latency.p99().unwrap()));
    }

    #[test]
    fn there_is_no_estimate_until_there_are_enough_samples() {
        let mut latency = LatencyEstimator::default();
        (0..99).for_each(|_| latency.record(300));
        assert_eq!(latency.p99(), None);
    }

    #[test]
    fn the_estimate_adapts_when_latency_changes() {
        let mut latency = LatencyEstimator::default();
        (0..10_000).for_each(|_| latency.record(80_000));
        (0..60_000).for_each(|_| latency.record(200));
        assert!(latency.p99().unwrap() < 300);
        (0..1_000).for_each(|_| latency.record(u64::MAX));
        assert!(latency.p99().is_some());
    }
}
