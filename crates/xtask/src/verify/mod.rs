//! `cargo xtask verify`: the two levels of checks.
//!
//! The [default level](default) is the README's test command, and CI runs it for every change. `--all` runs every
//! [suite](suites), one of which is the default level. No test is outside these two: the default level fails if
//! an ignored test belongs to no suite.

mod default;
mod harness;
mod previous;
pub mod results;
mod runner;
mod suites;

use anyhow::{Result, ensure};
use clap::builder::PossibleValuesParser;
use std::path::PathBuf;
use suites::SUITES;

#[derive(clap::Args)]
#[command(group(clap::ArgGroup::new("level").args(["all", "suite", "list", "merge"])))]
pub struct Options {
    /// Run every suite (needs root). What has passed or failed on the same source is not run again
    #[arg(long)]
    all: bool,
    /// With --all, run every test again. A failure on the same source still counts
    #[arg(long, conflicts_with_all = ["suite", "list", "merge"], requires = "all")]
    restart: bool,
    /// Run these suites, separated by commas, even if they have passed
    #[arg(long, value_name = "NAME", value_delimiter = ',', value_parser = suite_names())]
    suite: Vec<String>,
    /// With --suite, run only the tests whose names contain this text. The result is not saved
    #[arg(long, value_name = "TEXT", conflicts_with_all = ["all", "list", "merge"], requires = "suite")]
    test: Option<String>,
    /// Upgrade from the packages of the previous release in this directory [default: build them from the git history]
    #[arg(long, value_name = "DIR", conflicts_with_all = ["list", "merge"], requires = "level")]
    previous: Option<PathBuf>,
    /// Describe the suites, and show their last results
    #[arg(long)]
    list: bool,
    /// Add the results.json files of other machines to the results here. Fails unless every suite has then passed
    #[arg(long, value_name = "FILE", num_args = 1..)]
    merge: Vec<PathBuf>,
}

fn suite_names() -> PossibleValuesParser {
    PossibleValuesParser::new(SUITES.iter().map(|suite| suite.name))
}

pub fn run(options: &Options) -> Result<()> {
    if options.list {
        SUITES.iter().for_each(|suite| println!("{:<13}{}", suite.name, suite.description));
        println!("\n{}", results::Results::load()?.table(&results::source_id()?));
        return Ok(());
    }
    if !options.merge.is_empty() {
        return merge(&options.merge);
    }
    if !options.all && options.suite.is_empty() {
        return default::run(default::Skips::FollowEnvironment);
    }
    let is_chosen =
        |suite: &&suites::Suite| options.all || options.suite.iter().any(|name| name == suite.name);
    let chosen = Vec::from_iter(SUITES.iter().filter(is_chosen));
    if let Some(suite) = chosen.iter().find(|suite| suite.needs_root) {
        ensure!(
            rustix::process::geteuid().is_root(),
            "the suite {} needs root; run this command as root, or choose other suites with --suite",
            suite.name
        );
    }
    // A mistyped directory should not be discovered after the long build.
    if let Some(dir) = &options.previous {
        previous::find(dir)?;
    }
    let mode = match &options.test {
        Some(text) => runner::Mode::Only(text),
        None if options.restart => runner::Mode::Restart,
        None if options.all => runner::Mode::Resume,
        None => runner::Mode::Repeat,
    };
    runner::run(&chosen, mode, options.previous.as_deref())
}

/// Adds the results in `files` to the saved ones, and prints the table. Fails unless every suite has passed.
fn merge(files: &[PathBuf]) -> Result<()> {
    let _lock = results::lock()?;
    let source = results::source_id()?;
    let mut all = results::Results::load()?;
    for file in files {
        let suites = all.merge(results::Results::read(file)?, &source);
        ensure!(
            suites > 0,
            "{} has no result for {source}; check out the commit that it tested",
            file.display()
        );
    }
    all.save()?;

    print!("{}", all.table(&source));
    let outstanding = all.outstanding(&source);
    ensure!(outstanding.is_empty(), "these suites have not passed on {source}: {}", outstanding.join(", "));
    Ok(())
}
