//! `blockctl volume show --metrics`.
//!
//! The current rates come from the leader's sample. The longer periods are kept only by the node on which the volume
//! is attached, so the leader has to ask the nodes for them.

use crate::commands::volume::used_text;
use crate::output::figures::{latency, mean_latency, per_second, throughput};
use crate::prelude::*;
use crate::watch;
use grpc::telemetry::REPORT_INTERVAL;
use grpc::v1::{IoTotals, OperationTotals};

const QUANTILES: [f64; 3] = [0.5, 0.99, 0.999];

/// The arguments of `volume show --metrics`.
pub struct Metrics {
    /// Name of the volume.
    pub volume: String,
    /// Keep running, and update the figures every two seconds. In JSON, each update is one line.
    pub watch: bool,
}

impl Metrics {
    pub async fn run(self, context: &Context) -> Result<Output> {
        watch::show(context, self.watch, REPORT_INTERVAL, async |control| {
            let report = Report::fetch(control, &self.volume).await?;
            Ok(Output::new("volume.metrics/1", report.to_json(), report.to_text()))
        })
        .await
    }
}

struct Report {
    volume: v1::Volume,
    /// All zero if the volume is idle. `None` if the node of its guest is not reporting.
    now: Option<v1::VolumeSample>,
    recent: Option<IoTotals>,
    total: Option<IoTotals>,
}

impl Report {
    async fn fetch(control: &Control, name: &str) -> Result<Report> {
        let volume = control.volume(name).await?;
        let mut nodes = Vec::new();
        if volume.guest().is_some_and(|session| session.node_up) {
            let request = v1::ExamineRequest { volume: volume.name.clone(), ..Default::default() };
            nodes = control.examine(request).await?;
        }
        let sample = control.call(v1::SampleRequest {}, Rpc::sample).await?;
        let is_reporting =
            |id| sample.nodes.iter().any(|n| n.reporting && n.node.as_ref().is_some_and(|n| n.id == id));
        let is_known = volume.guest().is_none_or(|session| is_reporting(session.node));
        let now = sample.volumes.into_iter().find(|sample| sample.name == volume.name);
        Ok(Report {
            now: now.or_else(|| is_known.then(Default::default)),
            // During a live migration, two nodes have requests.
            recent: nodes.iter().filter_map(|node| node.volume_recent.clone()).reduce(merge),
            total: nodes.into_iter().filter_map(|node| node.volume?.io).reduce(merge),
            volume,
        })
    }

    fn to_text(&self) -> String {
        let volume = &self.volume;
        let now = self.now.clone().unwrap_or_default();
        let attached = match volume.guest() {
            None => "no, so there are no I/O statistics".into(),
            Some(session) if !session.node_up => format!("on {}, which is down", session.node_name),
            Some(session) if self.now.is_none() => {
                format!("on {}, which is not reporting", session.node_name)
            }
            Some(_) if now.nodes.len() > 1 => format!("on {}", list(&now.nodes)),
            Some(session) => format!("on {}", session.node_name),
        };
        let has_rates = self.now.is_some() && volume.guest().is_some();
        let age = latency(now.oldest_request_ms as f64 / 1000.0);
        let in_flight =
            count(now.in_flight, "request") + &text_if(!age.is_empty(), format!(", the oldest for {age}"));
        let mut sections = vec![details(&[
            ("Volume", format!("{} ({})", volume.name, volume.state())),
            ("Size", exact_size(volume.size)),
            ("Used", used_text(volume.used)),
            ("Attached", attached),
            (
                "I/O blocked",
                volume.session.as_ref().map(|session| session.wait_reason.clone()).unwrap_or_default(),
            ),
            ("In flight", text_if(has_rates, in_flight)),
        ])];
        sections.extend(has_rates.then(|| current_table(&now.io.unwrap_or_default())));
        sections.extend(self.recent.as_ref().map(recent_table));
        sections.extend(self.total.as_ref().map(total_table));
        sections.join("\n\n")
    }

    fn to_json(&self) -> Value {
        let volume = &self.volume;
        let now = self.now.as_ref();
        json!({
            "name": volume.name, "state": volume.state().to_string(), "size_bytes": volume.size, "used_bytes": volume.used,
            "attached": volume.guest().map(|session| &session.node_name),
            "in_flight": now.map(|now| now.in_flight), "oldest_request_ms": now.map(|now| now.oldest_request_ms),
            "io": now.map(|now| json::of(&now.io.unwrap_or_default())),
            "last_minute": self.recent.as_ref().map(totals_json), "total": self.total.as_ref().map(totals_json),
        })
    }
}

/// Adds up the totals of two periods that end at the same time.
fn merge(mut sum: IoTotals, other: IoTotals) -> IoTotals {
    sum.period_ms = sum.period_ms.max(other.period_ms);
    for (sum, other) in
        [(&mut sum.read, other.read), (&mut sum.write, other.write), (&mut sum.flush, other.flush)]
    {
        let sum = sum.get_or_insert_default();
        let other = other.unwrap_or_default();
        sum.count += other.count;
        sum.bytes += other.bytes;
        sum.errors += other.errors;
        sum.latency_ns = sum.latency_ns.saturating_add(other.latency_ns);
        sum.buckets.resize(sum.buckets.len().max(other.buckets.len()), 0);
        sum.buckets.iter_mut().zip(other.buckets).for_each(|(sum, count)| *sum += count);
    }
    sum
}

fn operations(totals: &IoTotals) -> [(&'static str, OperationTotals); 3] {
    [("read", &totals.read), ("write", &totals.write), ("flush", &totals.flush)]
        .map(|(name, operation)| (name, operation.clone().unwrap_or_default()))
}

/// The first column of all tables has this width, so that their second columns line up.
fn title(text: &str) -> String {
    format!("{text:14}")
}

fn current_table(io: &v1::IoRates) -> String {
    let rows = [
        ("read", io.read_iops, throughput(io.read_bytes_per_second), io.read_latency_seconds),
        ("write", io.write_iops, throughput(io.write_bytes_per_second), io.write_latency_seconds),
        ("flush", io.flush_iops, String::new(), io.flush_latency_seconds),
    ];
    let rows = rows
        .map(|(name, iops, bytes, mean)| [name.into(), per_second(iops), bytes, mean_latency(iops, mean)]);
    table(&[&title("NOW"), "IOPS", "THROUGHPUT", "MEAN"], rows)
}

/// Formats a table with the latencies and errors of `totals`. `amounts` fills the two columns that precede them.
fn totals_table(
    header: [&str; 3],
    totals: &IoTotals,
    amounts: impl Fn(&OperationTotals) -> [String; 2],
) -> String {
    let rows = operations(totals).map(|(name, operation)| {
        let [count, bytes] = amounts(&operation);
        let [p50, p99, p999] = QUANTILES.map(|quantile| latency(operation.quantile_seconds(quantile)));
        let bytes = text_if(name != "flush", bytes);
        let mean = mean_latency(operation.count as f64, operation.mean_seconds());
        [name.into(), count, bytes, mean, p50, p99, p999, operation.errors.to_string()]
    });
    table(&[&title(header[0]), header[1], header[2], "MEAN", "P50", "P99", "P99.9", "ERRORS"], rows)
}

fn recent_table(totals: &IoTotals) -> String {
    let rate = |total: u64| total as f64 * 1000.0 / totals.period_ms.max(1) as f64;
    let period = format!("LAST {}s", (totals.period_ms + 500) / 1000);
    totals_table([&period, "IOPS", "THROUGHPUT"], totals, |operation| {
        [per_second(rate(operation.count)), throughput(rate(operation.bytes))]
    })
}

fn total_table(totals: &IoTotals) -> String {
    let period = format!("TOTAL, {}", approximate_duration((totals.period_ms + 500) / 1000));
    totals_table([&period, "REQUESTS", "DATA"], totals, |operation| {
        [operation.count.to_string(), format_size(operation.bytes)]
    })
}

fn totals_json(totals: &IoTotals) -> Value {
    let mut json = json!({"period_ms": totals.period_ms});
    for (name, operation) in operations(totals) {
        let measured = |seconds: f64| (operation.count > 0).then_some(seconds);
        let [p50, p99, p999] = QUANTILES.map(|quantile| measured(operation.quantile_seconds(quantile)));
        json[name] = json!({
            "count": operation.count, "bytes": operation.bytes, "errors": operation.errors,
            "mean_seconds": measured(operation.mean_seconds()), "p50_seconds": p50, "p99_seconds": p99,
            "p999_seconds": p999,
        });
    }
    json
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_totals_of_two_nodes_are_added() {
        let reads = |period_ms, buckets: Vec<u64>| {
            let count = buckets.iter().sum();
            let read = OperationTotals { count, bytes: count * 512, errors: 1, latency_ns: 1000, buckets };
            IoTotals { period_ms, read: Some(read), ..Default::default() }
        };
        let json = totals_json(&merge(reads(1000, vec![50]), reads(9000, vec![0, 50])));
        assert_eq!((&json["period_ms"], &json["read"]["count"]), (&json!(9000), &json!(100)));
        assert_eq!((&json["read"]["bytes"], &json["read"]["errors"]), (&json!(51_200), &json!(2)));
        assert!(json["read"]["p99_seconds"].as_f64().unwrap() > 90e-6);
        assert!(json["write"]["p99_seconds"].is_null());
    }
}
