//! The simulator: clean seeds, and proof that it bites.

use crate::build::Profile;
use crate::sim;
use anyhow::{Result, bail};
use std::time::Instant;

pub fn run() -> Result<String> {
    shown("1000", &[], 180.0, "2000")
}

/// snap-7: the same, wider: every seed's operator makes snapshots; of the half that is drawn so, clones and rollbacks too.
pub fn snapshots() -> Result<String> {
    shown("3000", &["--snapshots"], 600.0, "3000")
}

/// survive-1.
pub fn ten_thousand() -> Result<String> {
    shown("10000", &[], 1800.0, "2000")
}

/// So many seeds without a failure within a time; and each seeded bug found within so many.
fn shown(seeds: &str, flags: &[&str], limit_secs: f64, bugs_within: &str) -> Result<String> {
    sim::run_built(Profile::SimLto, &["--seeds", "1"])?;
    let start = Instant::now();
    sim::run_built(Profile::SimLto, &[&["--seeds", seeds], flags].concat())?;
    let secs = start.elapsed().as_secs_f64();
    if secs > limit_secs {
        bail!("{seeds} seeds took {secs:.0} s, more than {limit_secs:.0}");
    }
    sim::run_built(Profile::SimLto, &[&["--bugs", "all", "--seeds", bugs_within], flags].concat())?;
    Ok(format!("{seeds} seeds clean in {secs:.0} s; every seeded bug found within {bugs_within}"))
}
