//! `cargo xtask nightly`: the searches that are too long for `verify`.

use crate::steps::{Outcome, Steps};
use crate::{fuzz, sim};
use anyhow::{Context, Result, bail};
use std::time::{SystemTime, UNIX_EPOCH};

/// Some five hours on two cores.
const SEEDS: u64 = 100_000;
/// Each day has so many seeds of its own: no night repeats another one.
const A_DAY: u64 = 1_000_000;

pub fn run(args: &[&str]) -> Result<()> {
    let day = SystemTime::now().duration_since(UNIX_EPOCH)?.as_secs() / 86_400;
    let (mut seeds, mut from) = (SEEDS, day * A_DAY);
    for pair in args.chunks(2) {
        match pair {
            ["--seeds", n] => seeds = n.parse().context("--seeds wants a number")?,
            ["--from", n] => from = n.parse().context("--from wants a number")?,
            _ => bail!("nightly takes --seeds N and --from K"),
        }
    }
    let (seeds, from) = (seeds.to_string(), from.to_string());
    println!("tonight's seeds: cargo xtask sim --seeds {seeds} --from {from}");
    let mut s = Steps::new();
    s.step("fuzzing", || fuzz::run(&[]).map(|()| Outcome::Passed));
    s.step("simulator", || sim::run(&["--seeds", &seeds, "--from", &from]).map(|()| Outcome::Passed));
    if !s.finish() {
        bail!("nightly failed");
    }
    Ok(())
}
