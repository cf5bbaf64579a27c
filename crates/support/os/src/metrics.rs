//! Renders the `/metrics` page in Prometheus's text format.
//!
//! The daemons keep their counters in plain fields, so that counting needs neither locks nor atomics. Each
//! scrape builds a new [`Page`] from a snapshot of those fields. `docs/reference/metrics.md` lists
//! the metrics.

use prometheus_client::encoding::{EncodeMetric, MetricEncoder, NoLabelSet, text};
use prometheus_client::metrics::MetricType;
use prometheus_client::registry::Registry;
use std::collections::BTreeSet;
use std::fmt;

/// The `Content-Type` header of the page.
pub const CONTENT_TYPE: [(&str, &str); 1] = [("content-type", "text/plain; version=0.0.4; charset=utf-8")];

/// The label names and unescaped label values of one time series.
pub type Labels = Vec<(&'static str, String)>;

/// The current value of one time series.
#[derive(Debug)]
pub enum Value {
    /// A total that only increases. The page appends `_total` to the metric's name.
    Counter(u64),
    /// Like `Counter`, for a fractional total.
    FloatCounter(f64),
    /// An integer that can increase and decrease.
    Gauge(u64),
    /// A fractional number that can increase and decrease.
    FloatGauge(f64),
    /// A distribution of observations.
    Histogram {
        /// Sum of all observations.
        sum: f64,
        /// The upper bound and the non-cumulative count of each bucket. The last bound is infinite.
        buckets: Vec<(f64, u64)>,
    },
}

/// A metrics page under construction.
#[derive(Debug, Default)]
pub struct Page {
    registry: Registry,
    /// The names of the counters, without `_total`.
    counters: BTreeSet<String>,
}

impl Page {
    /// Adds a metric without labels. The page appends a full stop to `help`.
    pub fn add(&mut self, name: &str, help: &str, value: Value) {
        self.add_family(name, help, [(Labels::new(), value)]);
    }

    /// Adds a metric with one time series per label set. All values must be of the same variant. A metric
    /// without any time series is omitted.
    pub fn add_family(&mut self, name: &str, help: &str, series: impl IntoIterator<Item = (Labels, Value)>) {
        let series: Vec<_> = series.into_iter().collect();
        if let Some((_, value)) = series.first() {
            if matches!(value, Value::Counter(_) | Value::FloatCounter(_)) {
                self.counters.insert(name.into());
            }
            self.registry.register(name, help, Family(series));
        }
    }

    /// Starts a group of metrics that have one time series for each of the labelled `objects`.
    pub fn group<T>(&mut self, objects: impl Iterator<Item = (Labels, T)>) -> Group<'_, T> {
        Group { page: self, objects: objects.collect() }
    }

    /// Adds the version of the program `daemon`, and the standard metrics of its process.
    pub fn add_process(&mut self, daemon: &str, version: &str) {
        let labels = vec![("daemon", daemon.to_owned()), ("version", version.to_owned())];
        self.add_family("blockd_build_info", "The daemon's release", [(labels, Value::Gauge(1))]);
        let Some(usage) = crate::process::Usage::now() else { return };
        self.add("process_cpu_seconds", "CPU time used", Value::FloatCounter(usage.cpu.as_secs_f64()));
        self.add("process_resident_memory_bytes", "Resident memory", Value::Gauge(usage.resident_bytes));
        self.add("process_start_time_seconds", "When the process started", Value::Gauge(usage.start_secs));
        if let Some(files) = crate::process::open_files() {
            self.add("process_open_fds", "Open file descriptors", Value::Gauge(files));
        }
    }

    /// Returns the text of the page.
    ///
    /// # Panics
    /// Panics if an integer gauge exceeds `i64::MAX`.
    #[must_use]
    pub fn render(&self) -> String {
        let mut open_metrics = String::new();
        text::encode_registry(&mut open_metrics, &self.registry).expect("all values are representable");
        // The library writes OpenMetrics, which `promtool` and older scrapers do not read. The classic format differs
        // only in that the comments use the full name of a counter.
        let mut page = String::with_capacity(open_metrics.len());
        for line in open_metrics.split_inclusive('\n') {
            let name = line.strip_prefix("# ").and_then(|comment| comment.split(' ').nth(1));
            match name.filter(|name| self.counters.contains(*name)) {
                Some(name) => page += &line.replacen(name, &format!("{name}_total"), 1),
                None => page += line,
            }
        }
        page
    }
}

/// Adds metrics about the same objects to a page.
pub struct Group<'a, T> {
    page: &'a mut Page,
    objects: Vec<(Labels, T)>,
}

impl<T: Copy> Group<'_, T> {
    /// Adds a metric. An object whose value is `None` has no time series.
    pub fn add<V: Into<Option<Value>>>(&mut self, name: &str, help: &str, value: impl Fn(T) -> V) {
        let series = |(labels, object): &(Labels, T)| Some((labels.clone(), value(*object).into()?));
        self.page.add_family(name, help, self.objects.iter().filter_map(series));
    }

    /// Like [`Group::add`], for a [`Value::Gauge`].
    pub fn gauge<V: Into<Option<u64>>>(&mut self, name: &str, help: &str, value: impl Fn(T) -> V) {
        self.add(name, help, |object| value(object).into().map(Value::Gauge));
    }

    /// Like [`Group::add`], for a [`Value::Counter`].
    pub fn counter(&mut self, name: &str, help: &str, value: impl Fn(T) -> u64) {
        self.add(name, help, |object| Value::Counter(value(object)));
    }
}

/// The time series of one metric. There is at least one.
#[derive(Debug)]
struct Family(Vec<(Labels, Value)>);

impl EncodeMetric for Family {
    fn encode(&self, mut encoder: MetricEncoder) -> fmt::Result {
        self.0.iter().try_for_each(|(labels, value)| match labels.is_empty() {
            true => value.encode(&mut encoder),
            false => value.encode(&mut encoder.encode_family(labels)?),
        })
    }

    fn metric_type(&self) -> MetricType {
        match self.0[0].1 {
            Value::Counter(_) | Value::FloatCounter(_) => MetricType::Counter,
            Value::Gauge(_) | Value::FloatGauge(_) => MetricType::Gauge,
            Value::Histogram { .. } => MetricType::Histogram,
        }
    }
}

impl Value {
    fn encode(&self, encoder: &mut MetricEncoder) -> fmt::Result {
        match self {
            Value::Counter(total) => encoder.encode_counter::<NoLabelSet, _, u64>(total, None),
            Value::FloatCounter(total) => encoder.encode_counter::<NoLabelSet, _, u64>(total, None),
            Value::Gauge(value) => encoder.encode_gauge(value),
            Value::FloatGauge(value) => encoder.encode_gauge(value),
            Value::Histogram { sum, buckets } => {
                let count = buckets.iter().map(|(_, count)| count).sum();
                encoder.encode_histogram::<NoLabelSet>(*sum, count, buckets, None)
            }
        }
    }
}

/// Returns the metrics on `page` for which the Markdown text `reference` has no table row that starts with
/// their name and type. The daemons' tests use it to keep `docs/reference/metrics.md` complete.
#[must_use]
pub fn undocumented<'a>(page: &'a str, reference: &str) -> Vec<&'a str> {
    let metrics = page.lines().filter_map(|line| line.strip_prefix("# TYPE ")?.split_once(' '));
    let is_missing = |(name, kind): &(&str, &str)| !reference.contains(&format!("| `{name}` | {kind} |"));
    metrics.filter(is_missing).map(|(name, _)| name).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn comments_use_the_full_name_of_a_counter() {
        let mut page = Page::default();
        page.add("reads", "Number of reads", Value::Counter(2));
        page.add("size", "Size", Value::Gauge(3));
        let expected = "# HELP reads_total Number of reads.\n# TYPE reads_total counter\nreads_total 2\n\
                        # HELP size Size.\n# TYPE size gauge\nsize 3\n";
        assert_eq!(page.render(), expected);
    }
}
