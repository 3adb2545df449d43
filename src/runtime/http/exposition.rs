//! Writes metrics in the Prometheus text format. Following its conventions, values use base units
//! and counter names end in `_total`.

use std::fmt::Write;
use std::time::Duration;

use dfs_proto::activity::Latency;

/// A builder for the `/metrics` response.
#[derive(Debug, Default)]
pub struct Exposition {
    text: String,
}

/// A metric family, to which samples are added.
pub struct Metric<'a> {
    name: &'static str,
    text: &'a mut String,
}

/// Label names and values.
pub type Labels<'a> = &'a [(&'a str, &'a str)];

impl Exposition {
    /// Starts a gauge.
    pub fn gauge(&mut self, name: &'static str, help: &str) -> Metric<'_> {
        self.metric(name, "gauge", help)
    }

    /// Starts a counter.
    pub fn counter(&mut self, name: &'static str, help: &str) -> Metric<'_> {
        assert!(name.ends_with("_total"), "the counter name {name} must end in `_total`");
        self.metric(name, "counter", help)
    }

    /// Starts a histogram.
    pub fn histogram(&mut self, name: &'static str, help: &str) -> Metric<'_> {
        self.metric(name, "histogram", help)
    }

    fn metric(&mut self, name: &'static str, kind: &str, help: &str) -> Metric<'_> {
        let _ = writeln!(self.text, "# HELP {name} {help}\n# TYPE {name} {kind}");
        Metric { name, text: &mut self.text }
    }

    pub fn into_text(self) -> String {
        self.text
    }
}

impl Metric<'_> {
    /// Adds a sample. Each label set may appear only once.
    pub fn value(&mut self, labels: Labels<'_>, value: u64) -> &mut Self {
        self.line("", labels, None, &value.to_string())
    }

    /// Adds a duration in seconds.
    pub fn seconds(&mut self, labels: Labels<'_>, time: Duration) -> &mut Self {
        self.line("", labels, None, &time.as_secs_f64().to_string())
    }

    /// Adds a histogram's cumulative buckets, sum and count.
    pub fn latency(&mut self, labels: Labels<'_>, latency: &Latency) -> &mut Self {
        let mut cumulative: u64 = 0;
        for (limit, count) in latency.ranges() {
            cumulative = cumulative.saturating_add(count);
            let limit = limit.map_or("+Inf".to_string(), |limit| limit.as_secs_f64().to_string());
            self.line("_bucket", labels, Some(&limit), &cumulative.to_string());
        }
        self.line("_sum", labels, None, &latency.sum().as_secs_f64().to_string());
        self.line("_count", labels, None, &cumulative.to_string())
    }

    fn line(
        &mut self,
        suffix: &str,
        labels: Labels<'_>,
        limit: Option<&str>,
        value: &str,
    ) -> &mut Self {
        let labels = labels.iter().copied().chain(limit.map(|limit| ("le", limit)));
        let labels: Vec<String> =
            labels.map(|(name, value)| format!("{name}=\"{}\"", escape(value))).collect();
        let name = self.name;
        let _ = if labels.is_empty() {
            writeln!(self.text, "{name}{suffix} {value}")
        } else {
            writeln!(self.text, "{name}{suffix}{{{}}} {value}", labels.join(","))
        };
        self
    }
}

fn escape(value: &str) -> String {
    value.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn writes_prometheus_text_format() {
        let mut exposition = Exposition::default();
        exposition.gauge("a_bytes", "Some bytes.").value(&[], 7);
        let labels = [("x", "a\"b\\c\nd")];
        exposition.counter("b_total", "Some.").value(&labels, 1);
        let mut latency = Latency::default();
        latency.add(Duration::from_micros(1500));
        exposition.histogram("c_seconds", "Some time.").latency(&[("y", "z")], &latency);
        let text = exposition.into_text();
        let lines: Vec<&str> = text.lines().collect();
        assert_eq!(
            lines[..6],
            [
                "# HELP a_bytes Some bytes.",
                "# TYPE a_bytes gauge",
                "a_bytes 7",
                "# HELP b_total Some.",
                "# TYPE b_total counter",
                r#"b_total{x="a\"b\\c\nd"} 1"#,
            ]
        );
        for line in [
            r#"c_seconds_bucket{y="z",le="0.001"} 0"#,
            r#"c_seconds_bucket{y="z",le="0.003"} 1"#,
            r#"c_seconds_bucket{y="z",le="+Inf"} 1"#,
            r#"c_seconds_sum{y="z"} 0.0015"#,
            r#"c_seconds_count{y="z"} 1"#,
        ] {
            assert!(lines.contains(&line), "{line}\n{text}");
        }
    }
}
