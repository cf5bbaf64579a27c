//! `nbd_bench URI PATTERN BLOCK DEPTH SECS`: runs one [`blockctl::load::bench`] job and prints the result as
//! JSON.

use blockctl::load::bench::{Job, run};
use client::nbd_client::Settings;
use std::time::Duration;

fn main() {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let outcome = job(&args)
        .ok_or_else(|| "usage: nbd_bench URI PATTERN BLOCK DEPTH SECS".to_owned())
        .and_then(|(uri, job)| run(&uri, &job, Settings::default()).map_err(|e| e.to_string()));
    match outcome {
        Ok(measurement) => {
            println!("{}", serde_json::to_string(&measurement).expect("a measurement serializes"))
        }
        Err(e) => {
            eprintln!("{e}");
            std::process::exit(1);
        }
    }
}

fn job(args: &[String]) -> Option<(client::uri::Uri, Job)> {
    let [uri, pattern, block, depth, secs] = args else { return None };
    let job = Job {
        pattern: pattern.parse().ok()?,
        block: block.parse().ok()?,
        depth: depth.parse().ok()?,
        run_for: Duration::from_secs(secs.parse().ok()?),
        span: None,
    };
    Some((uri.parse().ok()?, job))
}
