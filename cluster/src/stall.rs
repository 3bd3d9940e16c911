//! Stall detection for a peer link.
//!
//! TCP alone cannot detect a stall: the kernel of a frozen process still acknowledges data, and silence is
//! normal on an idle link. A node therefore sends a `Ping` message if it is waiting for the peer and the link
//! has been silent for [`PING_AFTER`]. A healthy peer answers a `Ping` immediately, even while it is slow to
//! answer other requests. The link therefore counts as stalled from the moment the `Ping` is sent until the
//! link makes progress again.

use std::time::Duration;

use crate::time::MonoMicros;

/// Time without progress after which a `Ping` is sent. Until the link makes progress, every later call of
/// [`StallDetector::should_ping`] asks for another `Ping`.
pub const PING_AFTER: Duration = Duration::from_millis(50);

/// The stall detector of one link.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StallDetector {
    last_progress_at: MonoMicros,
    stalled_since: Option<MonoMicros>,
}

impl StallDetector {
    /// Records progress: bytes arrived from the peer, or a socket whose send buffer was full accepted more
    /// data.
    pub fn record_progress(&mut self, now: MonoMicros) {
        *self = StallDetector { last_progress_at: now, stalled_since: None };
    }

    /// When the link last made progress.
    pub fn last_progress_at(&self) -> MonoMicros {
        self.last_progress_at
    }

    /// Returns whether to send a `Ping` now, and if so marks the link as stalled. Call this periodically
    /// while waiting for the peer.
    pub fn should_ping(&mut self, now: MonoMicros) -> bool {
        let should_ping = now.since(self.last_progress_at) >= PING_AFTER;
        if should_ping {
            self.stalled_since.get_or_insert(now);
        }
        should_ping
    }

    /// When the link stalled, that is, when the first unanswered `Ping` was due. `None` if it is not stalled.
    pub fn stalled_since(&self) -> Option<MonoMicros> {
        self.stalled_since
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: u64 = 1_000;

    #[test]
    fn a_stall_starts_when_the_first_ping_is_due() {
        let mut detector = StallDetector::default();
        detector.record_progress(MonoMicros(MS));
        assert!(!detector.should_ping(MonoMicros(50 * MS)), "the link has just made progress");
        let one_hour = MonoMicros(3_600_000 * MS);
        assert_eq!(detector.stalled_since(), None, "there is no stall until `should_ping` returns true");
        assert!(detector.should_ping(one_hour));
        assert!(
            detector.should_ping(one_hour + PING_AFTER),
            "the Ping is resent, because it may have been lost"
        );
        assert_eq!(detector.stalled_since(), Some(one_hour));
        detector.record_progress(one_hour + PING_AFTER);
        assert_eq!(detector.stalled_since(), None);
        assert!(!detector.should_ping(one_hour + PING_AFTER));
    }
}
