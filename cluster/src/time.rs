//! Time types for the pure state machines, which receive the time with every input and never read a clock.

use std::ops::{Add, Sub};
use std::time::Duration;

pub use gyre_storage::UnixMillis;

/// An instant on this process's monotonic clock, in microseconds since an arbitrary origin. Used for timeouts
/// and latencies, and meaningless to other processes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct MonoMicros(pub u64);

impl MonoMicros {
    /// The time from `earlier` to `self`, in microseconds; 0 if `earlier` is actually after `self`.
    pub const fn micros_since(self, earlier: MonoMicros) -> u64 {
        self.0.saturating_sub(earlier.0)
    }

    /// The time from `earlier` to `self`; zero if `earlier` is actually after `self`.
    pub const fn since(self, earlier: MonoMicros) -> Duration {
        Duration::from_micros(self.micros_since(earlier))
    }

    /// The instant `ms` milliseconds later.
    pub const fn plus_millis(self, ms: u64) -> MonoMicros {
        MonoMicros(self.0.saturating_add(ms.saturating_mul(1_000)))
    }
}

impl Add<Duration> for MonoMicros {
    type Output = MonoMicros;

    fn add(self, duration: Duration) -> MonoMicros {
        let micros = u64::try_from(duration.as_micros()).unwrap_or(u64::MAX);
        MonoMicros(self.0.saturating_add(micros))
    }
}

impl Sub for MonoMicros {
    type Output = Duration;

    fn sub(self, earlier: MonoMicros) -> Duration {
        self.since(earlier)
    }
}

/// A reading of the monotonic clock and the wall clock, taken once per event-loop iteration.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Now {
    /// Monotonic time, for timeouts and latencies.
    pub mono: MonoMicros,
    /// Unix time, for versions and expiry. It can jump backward if an operator or NTP adjusts the clock.
    pub wall: UnixMillis,
}

/// `duration` in whole milliseconds, saturating at `u64::MAX`.
pub fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_arithmetic_saturates_instead_of_wrapping() {
        let (early, late) = (MonoMicros(5), MonoMicros(5).plus_millis(2));
        assert_eq!(late.micros_since(early), 2_000);
        assert_eq!(early.micros_since(late), 0);
        assert_eq!(late - early, Duration::from_millis(2));
        assert_eq!(MonoMicros(u64::MAX) + Duration::from_secs(1), MonoMicros(u64::MAX));
    }
}
