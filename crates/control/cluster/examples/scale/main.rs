//! Measures the real state machine and planner at sizes for which there is no hardware.
//!
//! `cargo xtask bench scale` runs this program and writes its results to `docs/scale.md`, which also states the model.
//! Each argument is one measurement, and prints one line of `name=value` pairs:
//!
//! - `nodes=N` fills a cluster of N nodes, destroys a node or a drive, and follows the rebuild.
//! - `volumes=N` measures the leader's CPU time and memory with N volumes on 100 nodes.

mod cluster;
mod failures;
mod leader;
mod session;

/// The named results of one measurement.
type Results = Vec<(&'static str, f64)>;

fn main() {
    for argument in std::env::args().skip(1) {
        let results = match argument.split_once('=').and_then(|(name, n)| Some((name, n.parse().ok()?))) {
            Some(("nodes", nodes)) => failures::measure(nodes),
            Some(("volumes", volumes)) => leader::measure(volumes),
            _ => panic!("expected nodes=N or volumes=N, not {argument}"),
        };
        let pairs = Vec::from_iter(results.iter().map(|(name, value)| format!(" {name}={value:e}")));
        println!("{argument}{}", pairs.concat());
    }
}

/// Runs `work`, and returns the CPU time that it took in seconds. Other load on the machine hardly affects that. The
/// kernel updates it only every few milliseconds.
fn cpu_seconds(work: impl FnOnce()) -> f64 {
    let read = || {
        let text = std::fs::read_to_string("/proc/thread-self/schedstat").expect("this is Linux");
        text.split_whitespace().next().and_then(|n| n.parse::<f64>().ok()).expect("a number") / 1e9
    };
    let start = read();
    work();
    read() - start
}
