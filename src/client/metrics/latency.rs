//! The latency monitor: the recent latency spikes of each kind of event, for LATENCY LATEST, HISTORY and
//! DOCTOR.

use std::collections::{BTreeMap, VecDeque};

use parking_lot::Mutex;

/// The maximum number of spikes that are stored for each kind of event. Redis has the same limit.
const SPIKES_MAX: usize = 160;

/// The highest latency that one kind of event reached within one second.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Spike {
    pub unix_seconds: u64,
    pub duration_ms: u64,
}

/// The latency history of one kind of event.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EventHistory {
    /// Oldest first.
    pub spikes: VecDeque<Spike>,
    /// The highest latency since the last reset.
    pub max_ms: u64,
}

/// The latency spikes of a node. Recording an event locks the mutex only if the event's duration reaches
/// `latency-monitor-threshold`.
#[derive(Debug, Default)]
pub struct LatencyMonitor {
    events: Mutex<BTreeMap<&'static str, EventHistory>>,
}

impl LatencyMonitor {
    /// Records an event that took `micros` microseconds, if that duration is at least `threshold_ms`
    /// milliseconds. A threshold of 0 disables the monitor. The event names in use are `command` and
    /// `commit`.
    #[inline]
    pub fn record(&self, threshold_ms: u64, event: &'static str, micros: u64, unix_seconds: u64) {
        if threshold_ms > 0 && micros >= threshold_ms.saturating_mul(1000) {
            self.add(event, Spike { unix_seconds, duration_ms: micros / 1000 });
        }
    }

    fn add(&self, name: &'static str, spike: Spike) {
        let mut events = self.events.lock();
        let event = events.entry(name).or_default();
        event.max_ms = event.max_ms.max(spike.duration_ms);
        match event.spikes.back_mut() {
            // Keep only the highest spike of each second.
            Some(last) if last.unix_seconds == spike.unix_seconds => {
                last.duration_ms = last.duration_ms.max(spike.duration_ms);
            }
            _ => event.spikes.push_back(spike),
        }
        if event.spikes.len() > SPIKES_MAX {
            event.spikes.pop_front();
        }
    }

    /// LATENCY LATEST: the name, latest spike and maximum latency of each event, sorted by name.
    pub fn latest(&self) -> Vec<(&'static str, Spike, u64)> {
        let events = self.events.lock();
        let latest = |(name, event): (&&'static str, &EventHistory)| {
            event.spikes.back().map(|spike| (*name, *spike, event.max_ms))
        };
        events.iter().filter_map(latest).collect()
    }

    /// LATENCY HISTORY: the spikes of one event, oldest first. Empty for an unknown event.
    pub fn history(&self, name: &[u8]) -> Vec<Spike> {
        let events = self.events.lock();
        let event = events.iter().find(|(event, _)| event.as_bytes() == name);
        event.map(|(_, event)| event.spikes.iter().copied().collect()).unwrap_or_default()
    }

    /// LATENCY RESET: removes the events in `names`, or all events if `names` is empty. Returns the number of
    /// removed events.
    pub fn reset(&self, names: &[&[u8]]) -> usize {
        let mut events = self.events.lock();
        let count_before = events.len();
        events.retain(|event, _| !names.is_empty() && !names.contains(&event.as_bytes()));
        count_before - events.len()
    }

    /// LATENCY DOCTOR: a human-readable report. `threshold_ms` is the value of the setting
    /// `latency-monitor-threshold`.
    pub fn doctor(&self, threshold_ms: u64) -> String {
        let events = self.events.lock();
        if threshold_ms == 0 && events.is_empty() {
            return "The latency monitor is off. CONFIG SET latency-monitor-threshold <milliseconds> turns it on.\n"
                .into();
        }
        if events.is_empty() {
            return format!(
                "No event of {threshold_ms} ms or more since startup or the last LATENCY RESET.\n"
            );
        }
        let mut report = format!("Events of {threshold_ms} ms or more, by type:\n\n");
        for (name, event) in events.iter() {
            let total_ms: u64 = event.spikes.iter().map(|spike| spike.duration_ms).sum();
            let count = event.spikes.len() as u64;
            let mean = total_ms.checked_div(count).unwrap_or(0);
            report += &format!("{name}: {count} spikes, mean {mean} ms, worst {} ms.\n", event.max_ms);
        }
        report += "\nCheck SLOWLOG GET for slow commands, the disk for slow commits, and GYRE STATUS for slow \
                   replicas.\n";
        report
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_events_that_reach_the_threshold_are_recorded() {
        let monitor = LatencyMonitor::default();
        monitor.record(0, "command", 9_000_000, 1);
        monitor.record(10, "command", 9_999, 1);
        assert!(monitor.latest().is_empty());
        monitor.record(10, "command", 10_000, 1);
        assert_eq!(monitor.latest(), [("command", Spike { unix_seconds: 1, duration_ms: 10 }, 10)]);
    }

    #[test]
    fn only_the_worst_spike_of_each_second_is_recorded() {
        let monitor = LatencyMonitor::default();
        for (second, duration_ms) in [(1, 5), (1, 9), (1, 7), (2, 3)] {
            monitor.record(1, "command", duration_ms * 1000, second);
        }
        let expected = [Spike { unix_seconds: 1, duration_ms: 9 }, Spike { unix_seconds: 2, duration_ms: 3 }];
        assert_eq!(monitor.history(b"command"), expected);
        assert_eq!(monitor.latest()[0].2, 9, "the all-time maximum is retained");
        assert!(monitor.history(b"fork").is_empty());
    }

    #[test]
    fn the_history_keeps_only_the_newest_spikes() {
        let monitor = LatencyMonitor::default();
        for second in 0..200 {
            monitor.record(1, "commit", 2000, second);
        }
        assert_eq!(monitor.history(b"commit").len(), SPIKES_MAX);
        assert_eq!(monitor.history(b"commit")[0].unix_seconds, 40);
    }

    #[test]
    fn reset_clears_the_named_events_or_all_events_if_none_is_named() {
        let monitor = LatencyMonitor::default();
        monitor.record(1, "commit", 2000, 1);
        monitor.record(1, "command", 2000, 1);
        assert_eq!(monitor.reset(&[b"commit", b"fork"]), 1);
        assert_eq!(monitor.reset(&[]), 1);
        assert!(monitor.latest().is_empty());
    }

    #[test]
    fn latency_doctor_reports_the_worst_spike() {
        let monitor = LatencyMonitor::default();
        assert!(monitor.doctor(0).contains("off"));
        assert!(monitor.doctor(5).contains("No event"));
        monitor.record(5, "commit", 40_000, 1);
        assert!(monitor.doctor(5).contains("commit: 1 spikes, mean 40 ms, worst 40 ms"));
    }
}
