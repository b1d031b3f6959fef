//! Declares metrics, and exports them in the text formats of OpenMetrics and Prometheus.
//!
//! Each crate declares its metrics in a [`Collector`], which reads the values at every scrape:
//!
//! ```
//! use tombolo_metrics::{Collector, DescriptorEncoder, Exposition};
//!
//! #[derive(Debug)]
//! struct Raft { terms: Vec<u64>, syncs: u64 }
//!
//! impl Collector for Raft {
//!     fn encode(&self, encoder: DescriptorEncoder<'_>) -> std::fmt::Result {
//!         let mut out = Exposition(encoder);
//!         out.counter("raft_syncs_total", "Times the Raft log was synced to disk", self.syncs)?;
//!         out.each(["shard"], self.terms.iter().enumerate().map(|(shard, term)| ([shard], term)))
//!             .gauge("raft_term", "Raft term of this node", |term| **term)?;
//!         Ok(())
//!     }
//! }
//!
//! let text = tombolo_metrics::render_one(Raft { terms: vec![7], syncs: 5 });
//! assert!(text.contains("\nraft_term{shard=\"0\"} 7\n"));
//! ```
//!
//! Invariants:
//! * Names are part of the API. They end in their unit (seconds or bytes), and counters in
//!   `_total`.
//! * Label values come from small sets (methods, reasons, shards, regions), never from client data.
//! * No series has a label for its own node: scrapers add one.

mod format;

use std::fmt;

pub use format::Format;
pub use prometheus_client::{
    collector::Collector,
    encoding::DescriptorEncoder,
    metrics::{counter::Counter, family::Family, gauge::Gauge, histogram::Histogram, info::Info},
    registry::Registry,
};
use prometheus_client::{
    encoding::{EncodeCounterValue, EncodeGaugeValue, EncodeMetric, MetricEncoder, text},
    metrics::{MetricType, TypedMetric, counter::ConstCounter, gauge::ConstGauge},
};

/// All metrics in the OpenMetrics format. [`Format::convert`] returns them in another.
///
/// Collectors may read from disk, so this must run on a thread that may block.
pub fn render(registry: &Registry) -> String {
    let mut out = String::new();
    text::encode(&mut out, registry).expect("writing to a String cannot fail");
    out
}

/// Renders a single collector, for tests.
pub fn render_one(collector: impl Collector) -> String {
    let mut registry = Registry::default();
    registry.register_collector(Box::new(collector));
    render(&registry)
}

/// The output of a [`Collector`].
pub struct Exposition<'e>(pub DescriptorEncoder<'e>);

impl<'e> Exposition<'e> {
    pub fn gauge(&mut self, name: &str, help: &str, value: impl Value) -> fmt::Result {
        value.number().map_or(Ok(()), |value| self.metric(name, help, &ConstGauge::new(value)))
    }

    pub fn counter(&mut self, name: &str, help: &str, value: impl Value) -> fmt::Result {
        value.number().map_or(Ok(()), |value| self.metric(name, help, &ConstCounter::new(value)))
    }

    /// Exports an existing `prometheus-client` metric.
    pub fn metric(&mut self, name: &str, help: &str, metric: &impl EncodeMetric) -> fmt::Result {
        metric.encode(self.describe(name, help, metric.metric_type())?)
    }

    /// Starts a group of metrics that share labels, with one series per row.
    pub fn each<const N: usize, V: ToString, R>(
        &mut self,
        labels: [&'static str; N],
        rows: impl IntoIterator<Item = ([V; N], R)>,
    ) -> Table<'_, 'e, R> {
        let rows = rows.into_iter().map(|(values, row)| {
            let values = values.map(|value| value.to_string());
            (labels.into_iter().zip(values).collect(), row)
        });
        Table { rows: rows.collect(), out: self }
    }

    fn describe<'s>(
        &'s mut self,
        name: &'s str,
        help: &str,
        kind: MetricType,
    ) -> Result<MetricEncoder<'s>, fmt::Error> {
        // The encoder appends these suffixes again.
        let suffix = match kind {
            MetricType::Counter => "_total",
            MetricType::Info => "_info",
            _ => "",
        };
        let name = name.strip_suffix(suffix).unwrap_or(name);
        self.0.encode_descriptor(name, &format!("{help}."), None, kind)
    }
}

/// Metrics with the same labels, read from the same rows.
pub struct Table<'a, 'e, R> {
    out: &'a mut Exposition<'e>,
    rows: Vec<(Vec<(&'static str, String)>, R)>,
}

impl<R> Table<'_, '_, R> {
    pub fn gauge<V: Value>(
        self,
        name: &str,
        help: &str,
        read: impl Fn(&R) -> V,
    ) -> Result<Self, fmt::Error> {
        self.metric(name, help, |row| read(row).number().map(ConstGauge::new))
    }

    pub fn counter<V: Value>(
        self,
        name: &str,
        help: &str,
        read: impl Fn(&R) -> V,
    ) -> Result<Self, fmt::Error> {
        self.metric(name, help, |row| read(row).number().map(ConstCounter::new))
    }

    pub fn histogram(
        self,
        name: &str,
        help: &str,
        read: impl Fn(&R) -> Histogram,
    ) -> Result<Self, fmt::Error> {
        self.metric(name, help, |row| Some(read(row)))
    }

    fn metric<M: EncodeMetric + TypedMetric>(
        self,
        name: &str,
        help: &str,
        read: impl Fn(&R) -> Option<M>,
    ) -> Result<Self, fmt::Error> {
        let mut series = self.out.describe(name, help, M::TYPE)?;
        for (labels, row) in &self.rows {
            if let Some(metric) = read(row) {
                metric.encode(series.encode_family(labels)?)?;
            }
        }
        Ok(self)
    }
}

/// The value of a series. The series is absent while the value is unknown.
pub trait Value {
    type Number: EncodeCounterValue + EncodeGaugeValue;
    fn number(self) -> Option<Self::Number>;
}

impl Value for u64 {
    type Number = Self;
    fn number(self) -> Option<Self> {
        Some(self)
    }
}

impl Value for f64 {
    type Number = Self;
    fn number(self) -> Option<Self> {
        Some(self)
    }
}

impl Value for bool {
    type Number = u64;
    fn number(self) -> Option<u64> {
        Some(self.into())
    }
}

impl<V: Value> Value for Option<V> {
    type Number = V::Number;
    fn number(self) -> Option<V::Number> {
        self?.number()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug)]
    struct Links;

    impl Collector for Links {
        fn encode(&self, encoder: DescriptorEncoder<'_>) -> fmt::Result {
            let mut out = Exposition(encoder);
            out.gauge("disk_short", "1 when short", true)?;
            out.gauge("memory_bytes", "Memory", None::<u64>)?;
            out.each(["peer", "result"], [(["eu", "a\"b"], Some(5_u64)), (["us", ""], None)])
                .counter("repairs_total", "Repairs", |count| *count)?
                .gauge("lag_seconds", "Lag", |count| count.map(|count| count as f64 / 2.0))?;
            out.metric("build_info", "Always 1", &Info::new([("version", "1.0")]))
        }
    }

    #[test]
    fn unknown_values_have_no_series() {
        let expected = "\
# HELP disk_short 1 when short.
# TYPE disk_short gauge
disk_short 1
# HELP repairs Repairs.
# TYPE repairs counter
repairs_total{peer=\"eu\",result=\"a\\\"b\"} 5
# HELP lag_seconds Lag.
# TYPE lag_seconds gauge
lag_seconds{peer=\"eu\",result=\"a\\\"b\"} 2.5
# HELP build Always 1.
# TYPE build info
build_info{version=\"1.0\"} 1
# EOF
";
        assert_eq!(render_one(Links), expected);
    }

    #[test]
    fn the_format_of_prometheus_has_the_same_series() {
        let expected = "\
# HELP disk_short 1 when short.
# TYPE disk_short gauge
disk_short 1
# HELP repairs_total Repairs.
# TYPE repairs_total counter
repairs_total{peer=\"eu\",result=\"a\\\"b\"} 5
# HELP lag_seconds Lag.
# TYPE lag_seconds gauge
lag_seconds{peer=\"eu\",result=\"a\\\"b\"} 2.5
# HELP build_info Always 1.
# TYPE build_info gauge
build_info{version=\"1.0\"} 1
";
        assert_eq!(Format::Prometheus.convert(render_one(Links)), expected);
    }
}
