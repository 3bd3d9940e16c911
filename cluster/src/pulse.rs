//! Stall detection for a peer link.
//!
//! TCP alone cannot detect a stall: the kernel of a frozen process still acknowledges data, and an idle link
//! is legitimately silent. A link therefore sends a Ping once it has been silent for [`QUIET_MAX`] while a
//! caller is waiting. From then on a reply is due regardless of other requests, and the link counts as
//! stalled until it makes progress.

use std::time::Duration;

use crate::time::MonoMicros;

/// Time without progress after which a Ping is sent. It is resent on every later check.
pub const QUIET_MAX: Duration = Duration::from_millis(50);

/// The stall detector of one link.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Pulse {
    moved_at: MonoMicros,
    stalled_since: Option<MonoMicros>,
}

impl Pulse {
    /// Records progress: bytes arrived from the peer, or a full socket accepted more data.
    pub fn moved(&mut self, now: MonoMicros) {
        *self = Pulse { moved_at: now, stalled_since: None };
    }

    /// When the link last made progress.
    pub fn moved_at(&self) -> MonoMicros {
        self.moved_at
    }

    /// Returns whether to send a Ping now. Call periodically while waiting for the peer.
    pub fn must_ask(&mut self, now: MonoMicros) -> bool {
        let must_ask = now.since(self.moved_at) >= QUIET_MAX;
        if must_ask {
            self.stalled_since.get_or_insert(now);
        }
        must_ask
    }

    /// When the link stalled, that is, when the first unanswered Ping was due. `None` if it is not stalled.
    pub fn stalled_since(&self) -> Option<MonoMicros> {
        self.stalled_since
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: u64 = 1_000;

    #[test]
    fn silence_counts_only_from_when_something_was_due() {
        let mut pulse = Pulse::default();
        pulse.moved(MonoMicros(MS));
        assert!(!pulse.must_ask(MonoMicros(50 * MS)), "the link has just made progress");
        let hour = MonoMicros(3_600_000 * MS);
        assert_eq!(pulse.stalled_since(), None, "no caller has waited for the peer");
        assert!(pulse.must_ask(hour));
        assert!(pulse.must_ask(hour + QUIET_MAX), "the Ping is resent, because it may be lost");
        assert_eq!(pulse.stalled_since(), Some(hour));
        pulse.moved(hour + QUIET_MAX);
        assert_eq!(pulse.stalled_since(), None);
        assert!(!pulse.must_ask(hour + QUIET_MAX));
    }
}
