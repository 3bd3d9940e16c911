//! Log messages and operator warnings about clock skew.

use gyre_cluster::clock::HybridClock;
use gyre_cluster::clock::agreement::{ClockState, Judgement, Skew};
use gyre_cluster::control::Status;
use gyre_cluster::time::Now;

/// Logs the result of comparing this node's wall clock with those of its peers.
pub(super) fn tell(judgement: Judgement) {
    let Judgement { votes, state, .. } = judgement;
    match explain(judgement) {
        Some(what) => tracing::warn!(votes, "{what}"),
        None => tracing::info!(votes, state = state.name(), "compared this node's clock with those of its peers"),
    }
}

/// Logs that a peer's clock skew has exceeded the limit, or is back within it.
pub(super) fn tell_of_peer(skew: &Skew, is_astray: bool) {
    let (peer, error_ms) = (skew.peer, skew.error_us / 1_000);
    if is_astray {
        tracing::warn!(%peer, error_ms, "a peer's wall clock is {} this node's", apart(skew.ahead_us));
    } else {
        tracing::info!(%peer, "a peer's clock skew is back within max-clock-drift");
    }
}

/// Clock warnings for the operator, one line each.
pub fn warnings(status: &Status, clock: &HybridClock, now: Now) -> Vec<String> {
    let mut lines: Vec<String> = explain(status.clock).into_iter().collect();
    let drift_ms_max = clock.drift_ms_max();
    let is_agreed = status.clock.state == ClockState::Agreed;
    for skew in status.skews.iter().filter(|skew| is_agreed && skew.is_beyond(drift_ms_max)) {
        lines.push(format!("the wall clock of node {} is {} this node's", skew.peer, apart(skew.ahead_us)));
    }
    let ahead_ms = clock.ahead_ms(now.wall);
    if ahead_ms > drift_ms_max {
        lines.push(format!(
            "this node has assigned timestamps {ahead_ms} ms in the future because its clock was wrong: peers may reject its messages \
             until that time has passed"
        ));
    }
    lines
}

/// Describes the problem with this node's clock, if there is one.
fn explain(judgement: Judgement) -> Option<String> {
    let wall = apart(judgement.correction_us.saturating_neg());
    match judgement.state {
        ClockState::Outvoted => Some(format!(
            "this node's wall clock is {wall} those of most members: it uses their time for timestamps and expiry until the clock \
             is corrected"
        )),
        ClockState::Unconfirmed => Some(format!(
            "this node's wall clock has jumped to {wall} the time expected from the monotonic clock, and too few members are reachable to \
             confirm the new time: the node ignores the jump"
        )),
        ClockState::Agreed | ClockState::Settling => None,
    }
}

fn apart(ahead_us: i64) -> String {
    let ms = ahead_us.unsigned_abs() / 1_000;
    format!("{ms} ms {}", if ahead_us < 0 { "behind" } else { "ahead of" })
}

#[cfg(test)]
mod tests {
    use gyre_cluster::node::NodeId;
    use gyre_cluster::time::{MonoMicros, UnixMillis};

    use super::*;

    #[test]
    fn a_clock_that_is_not_believed_is_explained() {
        let judgement = |state| Judgement { state, correction_us: -3_600_000_000, ..Judgement::default() };
        let text = explain(judgement(ClockState::Outvoted)).unwrap();
        assert!(text.contains("3600000 ms ahead of those of most members"), "{text}");
        assert!(explain(judgement(ClockState::Unconfirmed)).unwrap().contains("too few"));
        assert_eq!(explain(judgement(ClockState::Agreed)), None);
    }

    #[test]
    fn a_peer_is_astray_only_beyond_what_may_be_a_bad_measurement() {
        let warned = |ahead_us| {
            let clock = Judgement { state: ClockState::Agreed, ..Judgement::default() };
            let skews = vec![Skew { peer: NodeId(1), ahead_us, error_us: 100_000 }];
            let now = Now { mono: MonoMicros(0), wall: UnixMillis(0) };
            warnings(&Status { clock, skews, ..Status::default() }, &HybridClock::new(500), now).len()
        };
        assert_eq!((warned(600_000), warned(-600_001)), (0, 1));
    }
}
