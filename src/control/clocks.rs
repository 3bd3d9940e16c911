//! Log messages and operator warnings about clock skew, which is the offset between the wall clocks of two
//! nodes. The setting `max-clock-skew` is the limit for that offset.

use gyre_cluster::clock::HybridClock;
use gyre_cluster::clock::agreement::{ClockState, ClockVerdict, Skew};
use gyre_cluster::control::ControlStatus;
use gyre_cluster::time::Now;

/// Logs the result of comparing this node's wall clock with those of its peers. The log field
/// `clocks_compared` includes this node's own clock, so it is 1 if there is no sample from any peer.
pub(super) fn log_verdict(verdict: ClockVerdict) {
    let ClockVerdict { vote_count: clocks_compared, state, .. } = verdict;
    match describe_clock_problem(verdict) {
        Some(problem) => tracing::warn!(clocks_compared, "{problem}"),
        None if state == ClockState::Settling => {
            tracing::info!(clocks_compared, "comparing this node's clock with its peers' clocks");
        }
        None => tracing::info!(clocks_compared, "this node's clock has passed the skew check"),
    }
}

/// Logs that a peer's clock skew has exceeded `max-clock-skew` (if `is_excessive`), or is back within that
/// limit. The log field `error_ms` is the maximum error of the measurement.
pub(super) fn log_peer_skew(skew: &Skew, is_excessive: bool) {
    let (peer, error_ms) = (skew.peer, skew.error_us / 1_000);
    if is_excessive {
        tracing::warn!(%peer, error_ms, "a peer's wall clock is {} this node's", format_offset(skew.ahead_us));
    } else {
        tracing::info!(%peer, "a peer's clock skew is back within max-clock-skew");
    }
}

/// Clock warnings for the operator, one line each.
pub fn warnings(status: &ControlStatus, clock: &HybridClock, now: Now) -> Vec<String> {
    let mut lines: Vec<String> = describe_clock_problem(status.clock_verdict).into_iter().collect();
    let skew_ms_max = clock.skew_ms_max();
    let is_agreed = status.clock_verdict.state == ClockState::Agreed;
    for skew in status.skews.iter().filter(|skew| is_agreed && skew.exceeds(skew_ms_max)) {
        lines.push(format!(
            "the wall clock of node {} is {} this node's",
            skew.peer,
            format_offset(skew.ahead_us)
        ));
    }
    let ahead_ms = clock.ahead_ms(now.wall);
    if ahead_ms > skew_ms_max {
        lines.push(format!(
            "this node's clock was wrong, so the node has assigned timestamps that are still {ahead_ms} ms \
             in the future: peers may reject its messages until that time has passed"
        ));
    }
    lines
}

/// Describes the problem with this node's clock, if there is one.
fn describe_clock_problem(verdict: ClockVerdict) -> Option<String> {
    let offset = format_offset(verdict.correction_us.saturating_neg());
    match verdict.state {
        ClockState::Outvoted => Some(format!(
            "this node's wall clock is {offset} those of most members: until the clock is corrected, the \
             node uses the majority's time for timestamps and expiry"
        )),
        ClockState::Unconfirmed => Some(format!(
            "this node's wall clock has jumped, and is now {offset} the expected time. The node ignores the \
             jump, because too few members are reachable to confirm the new time"
        )),
        ClockState::Agreed | ClockState::Settling => None,
    }
}

/// Formats an offset as "5 ms ahead of" or "5 ms behind". The caller appends what the clock was compared
/// with.
fn format_offset(ahead_us: i64) -> String {
    let ms = ahead_us.unsigned_abs() / 1_000;
    format!("{ms} ms {}", if ahead_us < 0 { "behind" } else { "ahead of" })
}

#[cfg(test)]
mod tests {
    use gyre_cluster::node::NodeId;
    use gyre_cluster::time::{MonoMicros, UnixMillis};

    use super::*;

    #[test]
    fn a_warning_explains_why_the_node_does_not_use_its_wall_clock() {
        let verdict =
            |state| ClockVerdict { state, correction_us: -3_600_000_000, ..ClockVerdict::default() };
        let text = describe_clock_problem(verdict(ClockState::Outvoted)).unwrap();
        assert!(text.contains("3600000 ms ahead of those of most members"), "{text}");
        assert!(describe_clock_problem(verdict(ClockState::Unconfirmed)).unwrap().contains("too few"));
        assert_eq!(describe_clock_problem(verdict(ClockState::Agreed)), None);
    }

    #[test]
    fn peer_skew_is_reported_only_if_it_exceeds_the_limit_plus_the_measurement_error() {
        let warning_count = |ahead_us| {
            let clock_verdict = ClockVerdict { state: ClockState::Agreed, ..ClockVerdict::default() };
            let skews = vec![Skew { peer: NodeId(1), ahead_us, error_us: 100_000 }];
            let now = Now { mono: MonoMicros(0), wall: UnixMillis(0) };
            warnings(
                &ControlStatus { clock_verdict, skews, ..ControlStatus::default() },
                &HybridClock::new(500),
                now,
            )
            .len()
        };
        assert_eq!((warning_count(600_000), warning_count(-600_001)), (0, 1));
    }
}
