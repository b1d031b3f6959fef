//! The text formats of a scrape.

use std::fmt::Write as _;

const OPEN_METRICS: &str = "application/openmetrics-text";

/// The format of the response to a scrape. Both have the same series.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Format {
    /// The text format of Prometheus, version 0.0.4, which every scraper reads.
    Prometheus,
    OpenMetrics,
}

impl Format {
    /// The format for a request with this `Accept` header: OpenMetrics if the scraper names it, and
    /// does not prefer plain text.
    pub fn accepted(accept: &str) -> Self {
        let weight_of = |wanted: &str| {
            let weights = accept.split(',').filter_map(|range| {
                let mut parts = range.split(';').map(str::trim);
                parts.next().filter(|kind| kind.eq_ignore_ascii_case(wanted))?;
                let weight = parts.find_map(|it| it.strip_prefix("q=").or(it.strip_prefix("Q=")));
                weight.map_or(Some(1.0), |weight| weight.parse().ok())
            });
            weights.fold(0.0, f64::max)
        };
        let weight = weight_of(OPEN_METRICS);
        if weight > 0.0 && weight >= weight_of("text/plain") {
            Self::OpenMetrics
        } else {
            Self::Prometheus
        }
    }

    pub const fn content_type(self) -> &'static str {
        match self {
            Self::Prometheus => "text/plain; version=0.0.4; charset=utf-8",
            Self::OpenMetrics => "application/openmetrics-text; version=1.0.0; charset=utf-8",
        }
    }

    /// Converts the output of [`render`](crate::render) to this format.
    pub fn convert(self, open_metrics: String) -> String {
        match self {
            Self::Prometheus => to_prometheus(&open_metrics),
            Self::OpenMetrics => open_metrics,
        }
    }
}

/// Only the comments differ: they have the full names of counters, and there is no type `info`.
/// `prometheus-client` cannot write this format.
fn to_prometheus(open_metrics: &str) -> String {
    let mut out = String::with_capacity(open_metrics.len());
    let mut help = "";
    for line in open_metrics.lines() {
        if let Some(rest) = line.strip_prefix("# HELP ") {
            help = rest.split_once(' ').map_or("", |(_, help)| help);
        } else if let Some((name, kind)) =
            line.strip_prefix("# TYPE ").and_then(|rest| rest.split_once(' '))
        {
            let (suffix, kind) = match kind {
                "counter" => ("_total", kind),
                "info" => ("_info", "gauge"),
                _ => ("", kind),
            };
            // Writing to a String cannot fail.
            let _ = writeln!(out, "# HELP {name}{suffix} {help}\n# TYPE {name}{suffix} {kind}");
        } else if !line.starts_with('#') {
            out.push_str(line);
            out.push('\n');
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn openmetrics_is_only_for_scrapers_that_prefer_it() {
        let prometheus_2 = "application/openmetrics-text;version=1.0.0,application/openmetrics-text;\
                            version=0.0.1;q=0.75,text/plain;version=0.0.4;q=0.5,*/*;q=0.1";
        for accept in [prometheus_2, "text/plain; q=0.4, Application/OpenMetrics-Text; q=0.5"] {
            assert_eq!(Format::accepted(accept), Format::OpenMetrics, "{accept}");
        }
        for accept in [
            "",
            "*/*",
            "text/plain;version=0.0.4",
            "application/openmetrics-text;q=0",
            "application/openmetrics-text;q=x",
            "application/openmetrics-text;q=0.5,text/plain",
        ] {
            assert_eq!(Format::accepted(accept), Format::Prometheus, "{accept}");
        }
    }
}
