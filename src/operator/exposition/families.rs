//! A builder for Prometheus metric families and their text encoding.

use prometheus::proto::{Counter, Gauge, LabelPair, Metric, MetricFamily, MetricType};
use prometheus::{Encoder, TextEncoder};

/// Label names and values of one series.
pub(super) type Labels<V, const N: usize> = [(&'static str, V); N];

pub(super) const NO_LABELS: Labels<&str, 0> = [];

/// Metric families, in the order they were added.
#[derive(Default)]
pub(super) struct MetricFamilies(pub(super) Vec<MetricFamily>);

impl MetricFamilies {
    /// Adds a counter that has one series and no labels.
    pub(super) fn counter(&mut self, name: &str, help: &str, value: u64) {
        self.counters(name, help, [(NO_LABELS, value)]);
    }

    /// Adds a gauge that has one series and no labels.
    pub(super) fn gauge(&mut self, name: &str, help: &str, value: u64) {
        self.gauges(name, help, [(NO_LABELS, value)]);
    }

    /// Adds a counter that has one series for each set of labels in `series`.
    pub(super) fn counters<V: ToString, const N: usize>(
        &mut self,
        name: &str,
        help: &str,
        series: impl IntoIterator<Item = (Labels<V, N>, u64)>,
    ) {
        let metrics = series.into_iter().map(|(labels, value)| {
            let mut counter = Counter::default();
            counter.set_value(float(value));
            let mut metric = metric_with_labels(labels);
            metric.set_counter(counter);
            metric
        });
        self.family(name, help, MetricType::COUNTER, metrics.collect());
    }

    /// Adds a gauge that has one series for each set of labels in `series`.
    pub(super) fn gauges<V: ToString, const N: usize>(
        &mut self,
        name: &str,
        help: &str,
        series: impl IntoIterator<Item = (Labels<V, N>, u64)>,
    ) {
        self.float_gauges(name, help, series.into_iter().map(|(labels, value)| (labels, float(value))));
    }

    pub(super) fn float_gauges<V: ToString, const N: usize>(
        &mut self,
        name: &str,
        help: &str,
        series: impl IntoIterator<Item = (Labels<V, N>, f64)>,
    ) {
        let metrics = series.into_iter().map(|(labels, value)| {
            let mut gauge = Gauge::default();
            gauge.set_value(value);
            let mut metric = metric_with_labels(labels);
            metric.set_gauge(gauge);
            metric
        });
        self.family(name, help, MetricType::GAUGE, metrics.collect());
    }

    /// Adds a metric family. If `metrics` is empty, adds nothing, because the encoder rejects a family
    /// without series.
    pub(super) fn family(&mut self, name: &str, help: &str, kind: MetricType, metrics: Vec<Metric>) {
        if metrics.is_empty() {
            return;
        }
        let mut family = MetricFamily::default();
        family.set_name(name.into());
        family.set_help(help.into());
        family.set_field_type(kind);
        family.set_metric(metrics);
        self.0.push(family);
    }

    /// Encodes all families in the Prometheus text format.
    pub(super) fn text(&self) -> String {
        let mut text = Vec::new();
        if let Err(error) = TextEncoder::new().encode(&self.0, &mut text) {
            tracing::error!(%error, "cannot render the metrics");
        }
        String::from_utf8(text).unwrap_or_default()
    }
}

/// A metric with these labels and no value yet.
pub(super) fn metric_with_labels<V: ToString, const N: usize>(labels: Labels<V, N>) -> Metric {
    let pair = |(name, value): (&str, V)| {
        let mut pair = LabelPair::default();
        pair.set_name(name.into());
        pair.set_value(value.to_string());
        pair
    };
    Metric::from_label(labels.map(pair).into())
}

/// Converts `value` to `f64`, the type of all sample values in the Prometheus format.
#[expect(clippy::cast_precision_loss, reason = "all sample values in the Prometheus format are floats")]
pub(super) fn float(value: u64) -> f64 {
    value as f64
}
