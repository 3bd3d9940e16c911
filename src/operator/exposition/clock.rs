//! Clock metrics.

use super::families::NO_LABELS;
use super::{MetricFamilies, PeerMetrics, float};

/// The state of this node's clock.
#[derive(Clone, Copy, Debug, Default)]
pub struct ClockMetrics {
    /// Whether the node's wall clock is *trusted*, which means that it agrees with the peers' clocks.
    pub is_trusted: bool,
    /// The correction that the node adds to its wall clock to match the time of its peers, in microseconds.
    pub correction_us: i64,
    /// How far the latest timestamp of the node's hybrid logical clock is ahead of the current time, in
    /// milliseconds.
    pub ahead_ms: u64,
    /// Messages rejected because the sender's clock was too far ahead.
    pub rejections: u64,
}

/// Adds the metrics of this node's clock.
pub(super) fn add(out: &mut MetricFamilies, clock: &ClockMetrics) {
    out.gauge(
        "gyre_clock_trusted",
        "1 when this node's wall clock agrees with the clocks of its peers.",
        u64::from(clock.is_trusted),
    );
    let help = "Correction that this node adds to its wall clock to match the time of its peers.";
    out.float_gauges(
        "gyre_clock_correction_seconds",
        help,
        [(NO_LABELS, micros_to_seconds(clock.correction_us))],
    );
    let help = "How far this node's hybrid logical clock is ahead of the current time. Peers reject \
                messages whose timestamp is ahead by more than max-clock-skew.";
    out.float_gauges("gyre_clock_hlc_ahead_seconds", help, [(NO_LABELS, float(clock.ahead_ms) / 1e3)]);
    let help = "Messages rejected because the sender's clock was too far ahead.";
    out.counter("gyre_clock_rejections_total", help, clock.rejections);
}

/// Adds the metrics of the clock skew between this node and each peer whose clock has been measured.
pub(super) fn add_peers(out: &mut MetricFamilies, peers: &[PeerMetrics]) {
    let skew = |select: fn((i64, u64)) -> i64| {
        let measured_skews = peers.iter().filter_map(|peer| Some((&peer.node_id, peer.clock_skew_us?)));
        measured_skews.map(move |(id, skew)| ([("peer", id)], micros_to_seconds(select(skew))))
    };
    let help = "How far the wall clock of the peer is ahead of this node's.";
    out.float_gauges("gyre_peer_clock_skew_seconds", help, skew(|(ahead, _)| ahead));
    let help = "Error bound of gyre_peer_clock_skew_seconds, based on the round-trip time and age of the \
                measurement.";
    out.float_gauges("gyre_peer_clock_skew_error_seconds", help, skew(|(_, error)| error.cast_signed()));
}

fn micros_to_seconds(micros: i64) -> f64 {
    // The conversion to `f64` is exact for up to 2^53 microseconds, which is about three centuries.
    micros as f64 / 1e6
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clock_skew_is_reported_in_seconds_and_only_for_peers_whose_clock_was_measured() {
        let mut out = MetricFamilies::default();
        add(
            &mut out,
            &ClockMetrics { is_trusted: false, correction_us: -3_600_000_000, ahead_ms: 7, rejections: 2 },
        );
        let peer = |node: &str, clock_skew_us| PeerMetrics {
            node_id: node.into(),
            clock_skew_us,
            ..Default::default()
        };
        add_peers(&mut out, &[peer("a", Some((1_500_000, 250))), peer("b", None)]);
        let text = out.text();
        for line in [
            "gyre_clock_trusted 0",
            "gyre_clock_correction_seconds -3600",
            "gyre_clock_hlc_ahead_seconds 0.007",
            "gyre_clock_rejections_total 2",
            "gyre_peer_clock_skew_seconds{peer=\"a\"} 1.5",
            "gyre_peer_clock_skew_error_seconds{peer=\"a\"} 0.00025",
        ] {
            assert!(text.lines().any(|rendered_line| rendered_line == line), "{line} is missing:\n{text}");
        }
        assert!(!text.contains("peer=\"b\""), "{text}");
    }
}
