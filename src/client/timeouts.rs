//! The timeouts and output limits that close idle or slow client connections.

use std::time::Duration;

use gyre_cluster::time::MonoMicros;

use crate::client::settings::AuthState;
use crate::client::state::{OutputLimitTracker, Session};
use crate::config::{Config, OutputLimit};

/// How long a client may take to authenticate, counted from when it connected or logged out.
const LOGIN_TIME_MAX: Duration = Duration::from_secs(30);
/// An inactive connection is closed after this long in two situations: if its input buffer is full because
/// the client is not reading replies, or if it holds part of the node's memory budget while [more than half
/// of the budget](Session::is_memory_scarce) is in use.
const INACTIVE_TIME_MAX: Duration = Duration::from_secs(60);
/// The limit on an unauthenticated client's unread output. Bytes that are already in the socket's send buffer
/// do not count toward it.
const UNAUTHENTICATED_OUTPUT_LIMIT: OutputLimit =
    OutputLimit { hard_bytes: 1 << 10, soft_bytes: 0, soft_seconds: 0 };

impl OutputLimitTracker {
    /// Whether `bytes` of unread output exceed `limit` at `now`, by the same rules as in Redis.
    pub fn exceeds_limit(&mut self, bytes: usize, limit: OutputLimit, now: MonoMicros) -> bool {
        let is_above_soft_limit = limit.soft_bytes > 0 && bytes > limit.soft_bytes;
        self.above_soft_limit_since = is_above_soft_limit.then(|| self.above_soft_limit_since.unwrap_or(now));
        let is_above_for_too_long = self
            .above_soft_limit_since
            .is_some_and(|since| now.since(since) > Duration::from_secs(limit.soft_seconds));
        is_above_for_too_long || limit.hard_bytes > 0 && bytes > limit.hard_bytes
    }
}

impl Session {
    /// The limit on this client's unread output.
    pub fn output_limit(&self, config: &Config) -> OutputLimit {
        if self.settings.auth_state == AuthState::Unauthenticated {
            return UNAUTHENTICATED_OUTPUT_LIMIT;
        }
        let limits = config.client_output_buffer_limit;
        if self.settings.is_subscriber_or_monitor() { limits.pubsub } else { limits.normal }
    }

    /// The reason to close this connection at `now`, if there is one.
    pub fn close_reason(&self, now: MonoMicros, config: &Config) -> Option<&'static str> {
        let idle_time = now.since(self.entry.last_active());
        let timeout = Duration::from_secs(config.timeout_seconds);
        let is_idle = self.pipeline.in_flight() == 0 && !self.settings.is_subscriber_or_monitor();
        if !timeout.is_zero() && idle_time > timeout && is_idle {
            Some("it has been idle for longer than the `timeout` setting allows")
        } else if self.settings.auth_state == AuthState::Unauthenticated && idle_time > LOGIN_TIME_MAX {
            Some("it did not authenticate in time")
        } else if self.is_input_full(config.client_query_buffer_limit) && idle_time > INACTIVE_TIME_MAX {
            Some("it is not reading replies, and its requests have reached client-query-buffer-limit")
        } else if idle_time > INACTIVE_TIME_MAX && self.holds_memory() && self.is_memory_scarce() {
            Some("it is inactive, and holds memory that other requests need")
        } else {
            None
        }
    }

    /// Whether more than half of the node's memory budget for requests is in use.
    fn is_memory_scarce(&self) -> bool {
        let budget = &self.connections.shared.memory_budget;
        budget.used_bytes() > budget.bytes_max() / 2
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::client::commands::fixtures::{connect, settings};
    use crate::client::settings::SessionSettings;
    use crate::client::shared::SharedState;
    use crate::client::state::Connections;

    /// Whether the server closes the connection of a client that has been idle for `idle_seconds` since it
    /// connected.
    fn is_closed(is_authenticated: bool, timeout_seconds: u64, idle_seconds: u64) -> bool {
        let settings = SessionSettings {
            auth_state: if is_authenticated { AuthState::Unrestricted } else { AuthState::Unauthenticated },
            ..settings()
        };
        let shared = Arc::new(SharedState::new(1, usize::MAX));
        let entry = connect(&shared.clients, settings.clone(), 1);
        let config = Config { timeout_seconds, ..Config::default() };
        let now = MonoMicros::default().plus_millis(1_000 + idle_seconds * 1_000);
        Session::new(0, 0, settings, entry, shared.clients.permits.acquire(), Connections::new(0, shared))
            .close_reason(now, &config)
            .is_some()
    }

    #[test]
    fn an_idle_client_is_disconnected_only_after_the_timeout() {
        assert!(!is_closed(true, 0, 1 << 30));
        assert!(!is_closed(true, 300, 300) && is_closed(true, 300, 301));
    }

    #[test]
    fn the_hard_output_limit_applies_at_once_and_the_soft_limit_after_a_delay() {
        let limit = OutputLimit { hard_bytes: 100, soft_bytes: 10, soft_seconds: 5 };
        let at = |seconds: u64| MonoMicros(seconds * 1_000_000);
        let (tracker, unlimited) = (&mut OutputLimitTracker::default(), OutputLimit::default());
        assert!(!tracker.exceeds_limit(100, limit, at(1)) && tracker.exceeds_limit(101, limit, at(1)));
        assert!(!tracker.exceeds_limit(11, limit, at(6)) && tracker.exceeds_limit(11, limit, at(7)));
        assert!(!tracker.exceeds_limit(10, limit, at(8)), "the client has read part of its output");
        assert!(!tracker.exceeds_limit(11, limit, at(9)) && !tracker.exceeds_limit(11, limit, at(14)));
        assert!(!tracker.exceeds_limit(usize::MAX, unlimited, at(100)));
    }

    #[test]
    fn an_unauthenticated_client_is_disconnected_after_the_login_timeout() {
        assert!(!is_closed(false, 0, 30) && is_closed(false, 0, 31));
    }
}
