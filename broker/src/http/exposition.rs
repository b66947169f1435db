//! The formats of `/metrics`, and the choice between them by the `Accept` header.
//!
//! Metrics are encoded as OpenMetrics. The Prometheus text format has the same sample lines, but
//! names a counter with its `_total` suffix in `# HELP` and `# TYPE`, and has no `# EOF`.

use axum::http::HeaderMap;
use axum::http::header::ACCEPT;

#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(super) enum Exposition {
    OpenMetrics,
    /// The Prometheus text format, version 0.0.4.
    Prometheus,
    /// The Prometheus format for a request without `Accept`. The manual promises scripts
    /// `# TYPE name counter` without the suffix, and `# EOF`, so it has both lines. To a
    /// Prometheus parser they are a family without samples and a comment.
    Compatible,
}

impl Exposition {
    /// Chooses OpenMetrics if the client names it and does not prefer plain text.
    pub(super) fn negotiate(headers: &HeaderMap) -> Self {
        if !headers.contains_key(ACCEPT) {
            return Self::Compatible;
        }
        let open_metrics = quality(headers, "application/openmetrics-text").unwrap_or(0.0);
        let most_specific_first = ["text/plain", "text/*", "*/*"];
        let text = most_specific_first.iter().find_map(|range| quality(headers, range));
        if open_metrics > 0.0 && open_metrics >= text.unwrap_or(0.0) {
            Self::OpenMetrics
        } else {
            Self::Prometheus
        }
    }

    pub(super) const fn content_type(self) -> &'static str {
        match self {
            Self::OpenMetrics => "application/openmetrics-text; version=1.0.0; charset=utf-8",
            Self::Prometheus | Self::Compatible => "text/plain; version=0.0.4; charset=utf-8",
        }
    }

    /// Converts OpenMetrics text, in which each `# HELP` line directly precedes its `# TYPE` line.
    pub(super) fn convert(self, open_metrics: String) -> String {
        if self == Self::OpenMetrics {
            return open_metrics;
        }
        let mut out = String::with_capacity(open_metrics.len() + 4_096);
        let mut lines = open_metrics.lines().peekable();
        while let Some(line) = lines.next() {
            let help = line.strip_prefix("# HELP ").and_then(|rest| rest.split_once(' '));
            let is_counter =
                |next: &&str| next.starts_with("# TYPE ") && next.ends_with(" counter");
            if let Some((name, help)) = help
                && let Some(type_line) = lines.next_if(is_counter)
            {
                if self == Self::Compatible {
                    out.extend([type_line, "\n"]);
                }
                out.extend(["# HELP ", name, "_total ", help, "\n"]);
                out.extend(["# TYPE ", name, "_total counter\n"]);
            } else if line != "# EOF" || self == Self::Compatible {
                out.extend([line, "\n"]);
            }
        }
        out
    }
}

/// Returns the highest `q` value with which `Accept` lists exactly this media range.
fn quality(headers: &HeaderMap, range: &str) -> Option<f32> {
    let values = headers.get_all(ACCEPT).iter();
    let entries = values.flat_map(|value| value.to_str().unwrap_or_default().split(','));
    let qualities = entries.filter_map(|entry| {
        let mut parts = entry.split(';').map(str::trim);
        parts.next().filter(|name| name.eq_ignore_ascii_case(range))?;
        let q = parts.find_map(|part| part.strip_prefix(['q', 'Q'])?.strip_prefix('='));
        q.map_or(Some(1.0), |q| q.parse().ok())
    });
    qualities.reduce(f32::max)
}

#[cfg(test)]
mod tests {
    use super::Exposition::{Compatible, OpenMetrics, Prometheus};
    use super::*;

    #[test]
    fn open_metrics_is_chosen_only_when_preferred() {
        assert_eq!(Exposition::negotiate(&HeaderMap::new()), Compatible);
        for (accept, expected) in [
            ("*/*", Prometheus),
            ("", Prometheus),
            ("application/json", Prometheus),
            ("text/plain; version=0.0.4", Prometheus),
            ("application/openmetrics-text;q=0", Prometheus),
            ("application/openmetrics-text;q=high", Prometheus),
            ("application/openmetrics-text; q=0.3, text/plain", Prometheus),
            ("Application/OpenMetrics-Text, */*", OpenMetrics),
            ("application/openmetrics-text;q=0.5,text/plain;q=0,*/*", OpenMetrics),
            (
                "application/openmetrics-text;version=1.0.0;q=0.5,text/plain;version=0.0.4;q=0.3,*/*;q=0.2",
                OpenMetrics,
            ),
        ] {
            let headers = HeaderMap::from_iter([(ACCEPT, accept.parse().unwrap())]);
            assert_eq!(Exposition::negotiate(&headers), expected, "{accept}");
        }
    }

    #[test]
    fn only_the_metadata_of_counters_differs() {
        let gauge = "# HELP g A counter\n# TYPE g gauge\ng 1\n";
        let source = format!("{gauge}# HELP c Calls\n# TYPE c counter\nc_total 2\n# EOF\n");
        let counter = "# HELP c_total Calls\n# TYPE c_total counter\nc_total 2\n";
        assert_eq!(OpenMetrics.convert(source.clone()), source);
        assert_eq!(Prometheus.convert(source.clone()), format!("{gauge}{counter}"));
        assert_eq!(
            Compatible.convert(source),
            format!("{gauge}# TYPE c counter\n{counter}# EOF\n")
        );
    }
}
