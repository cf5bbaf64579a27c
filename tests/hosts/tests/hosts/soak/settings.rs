//! The environment variables that shape a run.

use super::{evidence, faults, repository};
use anyhow::{Context, Result, ensure};
use std::fmt::{self, Debug};

const POWER_CUT: &str = "PowerCut";
/// The history of pgbench would eventually fill its volume.
const MINUTES_MAX: u64 = 480;

pub struct Settings {
    pub minutes: u64,
    pub seed: u64,
    pub host_faults: Vec<faults::Kind>,
    pub repository_faults: Vec<repository::Kind>,
    pub has_power_cuts: bool,
    /// The names of the chosen kinds of faults, separated by commas.
    names: String,
}

impl Settings {
    pub fn from_environment() -> Result<Settings> {
        let known = [names_of(&faults::KINDS), names_of(&repository::KINDS), vec![POWER_CUT.into()]].concat();
        let names = std::env::var("BLOCKD_SOAK_FAULTS").unwrap_or_else(|_| known.join(","));
        let chosen = Vec::from_iter(names.split(',').map(String::from));
        ensure!(
            chosen.iter().all(|name| known.contains(name)),
            "BLOCKD_SOAK_FAULTS is `{names}`; choose from {}",
            known.join(",")
        );

        // Each fault of a host needs its own minute.
        let host_faults = select(&faults::KINDS, &chosen);
        let least = host_faults.len().max(1) as u64;
        let minutes = number("BLOCKD_SOAK_MINUTES", least)?;
        ensure!(
            (least..=MINUTES_MAX).contains(&minutes),
            "BLOCKD_SOAK_MINUTES is {minutes}; choose from {least} to {MINUTES_MAX}"
        );
        Ok(Settings {
            minutes,
            seed: number("BLOCKD_SOAK_SEED", evidence::now_ms()?)?,
            host_faults,
            repository_faults: select(&repository::KINDS, &chosen),
            has_power_cuts: chosen.iter().any(|name| name == POWER_CUT),
            names,
        })
    }

    /// Returns the number of minutes over which the upgrade is spread, or 0 if the chosen faults cannot fill them.
    pub fn upgrade_minutes(&self) -> u64 {
        let minutes = (self.minutes / 6).max(3);
        let early_kinds = self.host_faults.iter().filter(|kind| !kind.needs_upgrade()).count() as u64;
        // The last host is upgraded after the fault of the following minute.
        if early_kinds > 3 { minutes.min(early_kinds - 1) } else { 0 }
    }
}

impl fmt::Display for Settings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Settings { minutes, seed, names, .. } = self;
        write!(f, "BLOCKD_SOAK_MINUTES={minutes} BLOCKD_SOAK_SEED={seed} BLOCKD_SOAK_FAULTS={names}")
    }
}

fn names_of(kinds: &[impl Debug]) -> Vec<String> {
    kinds.iter().map(|kind| format!("{kind:?}")).collect()
}

fn select<Kind: Copy + Debug>(kinds: &[Kind], names: &[String]) -> Vec<Kind> {
    kinds.iter().copied().filter(|kind| names.contains(&format!("{kind:?}"))).collect()
}

fn number(variable: &str, default: u64) -> Result<u64> {
    let Ok(text) = std::env::var(variable) else { return Ok(default) };
    text.parse().with_context(|| format!("{variable} must be a whole number, not `{text}`"))
}
