//! The wall clock of a simulated machine, which can be offset from the true time, run too fast or too slow
//! (*drift*), and jump.

use gyre_cluster::time::UnixMillis;

use crate::queue::Micros;

/// The true time at the start of the simulation: 2026-01-01, in milliseconds since the Unix epoch.
const EPOCH_MS: i64 = 1_767_225_600_000;

#[derive(Clone, Debug, Default)]
pub(crate) struct WallClock {
    /// How far the clock was ahead of the true time at the time `adjusted_at`, in microseconds. Negative if
    /// it was behind.
    offset_us: i64,
    /// The drift, in microseconds gained per second.
    drift_ppm: i64,
    /// When the offset or the drift was last set.
    adjusted_at: Micros,
}

impl WallClock {
    /// The clock's reading, in milliseconds.
    pub(crate) fn read(&self, now: Micros) -> UnixMillis {
        UnixMillis(self.read_us(now) / 1_000)
    }

    /// The clock's reading, in microseconds.
    pub(crate) fn read_us(&self, now: Micros) -> u64 {
        (EPOCH_MS as u64 * 1_000 + now).saturating_add_signed(self.offset_us(now))
    }

    /// Sets the clock forward by `micros`, or back if `micros` is negative.
    pub(crate) fn jump(&mut self, now: Micros, micros: i64) {
        self.offset_us = self.offset_us(now) + micros;
        self.adjusted_at = now;
    }

    /// Makes the clock gain `drift_ppm` microseconds per second from now on.
    pub(crate) fn set_drift(&mut self, now: Micros, drift_ppm: i64) {
        self.jump(now, 0);
        self.drift_ppm = drift_ppm;
    }

    /// Resets the offset and the drift to zero.
    pub(crate) fn reset(&mut self, now: Micros) {
        *self = WallClock { adjusted_at: now, ..WallClock::default() };
    }

    /// The offset from the true time, in microseconds.
    pub(crate) fn offset_us(&self, now: Micros) -> i64 {
        self.offset_us + (now - self.adjusted_at) as i64 / 1_000_000 * self.drift_ppm
    }
}

/// The true time, in milliseconds since the Unix epoch.
pub(crate) fn true_time_ms(now: Micros) -> u64 {
    (EPOCH_MS + (now / 1_000) as i64) as u64
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::queue::SECOND;

    #[test]
    fn a_clock_can_jump_drift_and_be_reset() {
        let mut clock = WallClock::default();
        assert_eq!(clock.read(5 * SECOND).0, true_time_ms(5 * SECOND));
        clock.jump(5 * SECOND, -3_000_000);
        assert_eq!(clock.read(6 * SECOND).0, true_time_ms(3 * SECOND));
        clock.set_drift(6 * SECOND, 1_000);
        assert_eq!(clock.read(106 * SECOND).0, true_time_ms(103 * SECOND) + 100);
        clock.reset(107 * SECOND);
        assert_eq!(clock.offset_us(200 * SECOND), 0);
    }
}
