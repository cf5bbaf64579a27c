//! The promises that the results of `blockctl bench` must keep, and its output.

use crate::prelude::*;
use clap::ValueEnum;
use load_generator::bench::{Measurement, Pattern};
use load_generator::suite::{TESTS, Test, Worst};
use std::collections::HashMap;

/// A rate counts as reached at this share of its target. A class whose limit equals its promise would otherwise
/// fail by the limiter's rounding.
const RATE_TOLERANCE: f64 = 0.98;

/// A level of service.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub enum Promise {
    /// 1,000 IOPS.
    Minimum,
    /// 100 MB/s, and a latency under 10 ms.
    Standard,
    /// 500 MB/s, and a latency under 5 ms.
    HighPerformance,
}

/// The comparison of one promise with the results.
struct Check {
    holds: bool,
    needs: String,
    measured: String,
}

impl Promise {
    fn name(self) -> String {
        self.to_possible_value().expect("no promise is hidden").get_name().into()
    }

    fn check(self, worst: &Worst) -> Check {
        let class = |mb_per_s: f64, p99_ms: f64| Check {
            holds: worst.mb_per_s >= mb_per_s * RATE_TOLERANCE && worst.p99_ms < p99_ms,
            needs: format!("{mb_per_s} MB/s, p99 under {p99_ms} ms"),
            measured: format!("{:.0} MB/s, p99 {:.2} ms", worst.mb_per_s, worst.p99_ms),
        };
        match self {
            Promise::Minimum => Check {
                holds: worst.iops >= 1e3 * RATE_TOLERANCE,
                needs: "1000 IOPS".into(),
                measured: format!("{:.0} IOPS", worst.iops),
            },
            Promise::Standard => class(100.0, 10.0),
            Promise::HighPerformance => class(500.0, 5.0),
        }
    }
}

/// The latencies of one drive that holds a replica, in microseconds. They are `None` if their test failed.
struct Path {
    drive: v1::Drive,
    read_us: Option<f64>,
    /// From the node that runs the tests. It is 0 for that node's own drives.
    round_trip_us: Option<f64>,
}

/// The latency of the hardware below the volume.
pub struct Floor(Vec<Path>);

impl Floor {
    pub fn new(
        local: u32,
        volume: &v1::Volume,
        drives: &[v1::Drive],
        nodes: &[v1::NodeExamination],
    ) -> Floor {
        let of = |node| nodes.iter().find(|examination| examination.node == node);
        let path = |drive: &v1::Drive| {
            let read = || of(drive.node)?.drives.iter().find(|probe| probe.drive == drive.id)?.read_seconds;
            let link = || of(local)?.links.iter().find(|probe| probe.peer == drive.node)?.round_trip_seconds;
            let round_trip = if drive.node == local { Some(0.0) } else { link() };
            let [read_us, round_trip_us] = [read(), round_trip].map(|seconds| Some(seconds? * 1e6));
            Path { drive: drive.clone(), read_us, round_trip_us }
        };
        let used = drives.iter().filter(|drive| volume.shares.iter().any(|share| share.drive == drive.id));
        let mut paths = Vec::from_iter(used.map(path));
        paths.sort_by_key(|path| (path.drive.node, path.drive.id));
        Floor(paths)
    }

    /// Returns the latency of one access to a drive across the network. A read needs only the nearest replica, and a
    /// write waits for the farthest.
    fn of(&self, test: &Test) -> Option<f64> {
        let all = self.0.iter().map(|path| Some(path.read_us? + path.round_trip_us?));
        let all = all.collect::<Option<Vec<f64>>>().filter(|_| test.depth == 1)?;
        all.into_iter().reduce(if test.pattern == Pattern::RandRead { f64::min } else { f64::max })
    }

    fn text(&self) -> String {
        let rows = self.0.iter().map(|Path { drive, read_us, round_trip_us }| {
            let round_trip =
                if *round_trip_us == Some(0.0) { "local".into() } else { latency(*round_trip_us) };
            [drive.node_name.clone(), drive_id(drive.id), latency(*read_us), round_trip]
        });
        table(&["HOST", "DRIVE", "4 KIB READ", "ROUND TRIP"], rows)
    }

    fn json(&self) -> Value {
        Value::from_iter(self.0.iter().map(|Path { drive, read_us, round_trip_us }| {
            json!({
                "node": drive.node_name, "drive": drive_id(drive.id), "read_us": read_us,
                "round_trip_us": round_trip_us,
            })
        }))
    }
}

fn latency(micros: Option<f64>) -> String {
    micros.map(|micros| format!("{:.3} ms", micros / 1e3)).unwrap_or_default()
}

/// Everything that the command has measured.
pub struct Report {
    /// The name of the node that ran the tests.
    pub node: String,
    pub volume: v1::Volume,
    pub properties: HashMap<String, String>,
    /// The floor, or the reason why it was not measured.
    pub floor: Result<Floor, String>,
    /// One result for each of the [`TESTS`].
    pub results: Vec<Measurement>,
}

impl Report {
    /// Returns a property of the volume, unless it is `none`.
    fn property(&self, key: &str) -> Option<&str> {
        self.properties.get(key).map(String::as_str).filter(|value| *value != "none")
    }

    fn heading(&self) -> String {
        let shown = ["pool", "class", "iops", "throughput"].into_iter();
        let shown = shown.filter_map(|key| Some(format!(", {key} {}", self.property(key)?)));
        let size = exact_size(self.volume.size);
        let copies = count(self.volume.copies, "copy");
        let encrypted = text_if(!self.volume.key.is_empty(), ", encrypted");
        format!(
            "Measured a volume from {} ({size}, {copies}{}{encrypted})",
            self.node,
            String::from_iter(shown)
        )
    }

    /// Formats the report. The command fails if one of the `required` promises does not hold.
    pub fn output(&self, required: &[Promise]) -> Output {
        let mut rows = Vec::new();
        let mut tests = serde_json::Map::new();
        for (test, result) in TESTS.iter().zip(&self.results) {
            let floor_us = self.floor.as_ref().ok().and_then(|floor| floor.of(test));
            let rates = [format!("{:.0}", result.iops), format!("{:.1}", result.bytes_per_s / 1e6)];
            let latencies = [Some(result.p50_us), Some(result.p99_us), floor_us].map(latency);
            rows.push([&[test.title.into(), test.depth.to_string()][..], &rates, &latencies].concat());
            let mut json = json!(result);
            json["block_bytes"] = test.block.into();
            json["depth"] = test.depth.into();
            json["floor_us"] = floor_us.into();
            tests.insert(test.id.into(), json);
        }
        let worst = Worst::of(&self.results);
        let checks = Vec::from_iter(Promise::value_variants().iter().map(|p| (p.name(), p.check(&worst))));
        let promises = checks.iter().map(|(name, Check { holds, needs, measured })| {
            [name.as_str(), needs, measured, if *holds { "holds" } else { "does not hold" }].map(String::from)
        });
        let text = [
            self.heading(),
            table(&["TEST", "DEPTH", "IOPS", "MB/S", "MEDIAN", "P99", "FLOOR"], rows),
            match &self.floor {
                Ok(floor) => floor.text(),
                Err(reason) => format!("The drives and links were not tested: {reason}"),
            },
            table(&["PROMISE", "NEEDS", "MEASURED", "RESULT"], promises),
        ];
        let json = json!({
            "node": self.node, "size_bytes": self.volume.size, "copies": self.volume.copies,
            "pool": self.property("pool"), "class": self.property("class"), "tests": tests,
            "floor": self.floor.as_ref().ok().map(Floor::json), "floor_error": self.floor.as_ref().err(),
            "promises": Value::from_iter(checks.iter().map(|(name, check)| (name.clone(), check.holds))),
        });
        let ok = required.iter().all(|promise| promise.check(&worst).holds);
        Output::new("bench/1", json, text.join("\n\n")).fail_unless(ok)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a report in which everything is fast, except that `change` is applied to the test `id`.
    fn report(id: &str, change: fn(&mut Measurement)) -> Report {
        let fast = Measurement { iops: 5e4, bytes_per_s: 1e9, p99_us: 900.0, ..Measurement::default() };
        let mut results = vec![fast; TESTS.len()];
        change(&mut results[TESTS.iter().position(|test| test.id == id).unwrap()]);
        let (volume, properties) = Default::default();
        Report { node: "n1".into(), volume, properties, floor: Err("denied".into()), results }
    }

    #[test]
    fn the_worst_relevant_test_decides_a_promise() {
        let holding = |id, change| {
            let report = report(id, change);
            Vec::from_iter(
                Promise::value_variants().iter().map(|promise| report.output(&[*promise]).exit == 0),
            )
        };
        assert_eq!(holding("random_write", |r| r.iops = 900.0), [false, true, true]);
        assert_eq!(holding("sequential_write", |r| r.bytes_per_s = 99e6), [true, true, false]);
        assert_eq!(holding("sequential_read", |r| r.bytes_per_s = 97e6), [true, false, false]);
        assert_eq!(holding("commit_latency", |r| r.p99_us = 5000.0), [true, true, false]);
        assert_eq!(holding("read_latency", |r| r.p99_us = 10_000.0), [true, false, false]);
        // The latency of a deep queue is mostly the wait behind the test's own requests.
        assert_eq!(holding("sequential_write", |r| r.p99_us = 1e6), [true, true, true]);
        assert_eq!(report("random_write", |r| r.iops = 1.0).output(&[]).exit, 0);
    }

    #[test]
    fn the_floor_is_the_nearest_replica_for_reads_and_the_farthest_for_writes() {
        let path = |read_us, round_trip_us| Path { drive: v1::Drive::default(), read_us, round_trip_us };
        let floors = |floor: Floor| TESTS.map(|test| floor.of(&test));
        let complete = Floor(vec![path(Some(80.0), Some(0.0)), path(Some(70.0), Some(100.0))]);
        assert_eq!(floors(complete), [None, None, Some(80.0), Some(170.0), Some(170.0), None, None]);
        assert_eq!(floors(Floor(vec![path(Some(80.0), Some(0.0)), path(Some(70.0), None)])), [None; 7]);
    }
}
