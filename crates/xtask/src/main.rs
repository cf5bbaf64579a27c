//! `cargo xtask`: the project's build chores. `cargo xtask --help` lists them.
//!
//! Cargo builds this program before any task can start, so it links none of the daemons. It builds them with
//! cargo and runs them through the [`e2e`] library. Each larger task has a module of the same name.

mod backups;
mod bench;
mod demo;
mod fuzz;
mod guests;
mod hosts;
mod image;
mod monitoring;
mod package;
mod vault;
mod verify;

use anyhow::{Result, ensure};
use clap::Parser;
use e2e::{Run, binaries};
use std::process::ExitCode;
use std::time::{SystemTime, UNIX_EPOCH};

/// From this many seeds on, link-time optimization saves more time than it costs.
const LTO_MIN_SEEDS: u64 = 3_000;
/// The distance between the first seeds of two consecutive nights.
const SEEDS_PER_DAY: u64 = 1_000_000;

/// Build, test and measure blockd.
#[derive(Parser)]
#[command(name = "xtask", bin_name = "cargo xtask")]
enum Task {
    /// Run everything that CI runs
    ///
    /// Checks formatting, the dependencies of the pure crates, clippy and rustdoc. Then runs `cargo test`,
    /// 150 simulator seeds and the recorded seeds of the seeded bugs.
    ///
    /// As root on Debian, it first installs missing NBD clients and network tools with apt-get. Otherwise it
    /// skips the tests that need them and lists these at the end. With CI=true, a skipped test is a failure.
    Verify,
    /// Start a local cluster, kill a node under load and show that no write is lost
    ///
    /// On a terminal the cluster then keeps running, for you to try, until you press Ctrl-C. It is created in
    /// TMPDIR, which needs 2 GiB of free space.
    Demo,
    /// Build optimized binaries for installation and print their directory
    Dist,
    /// Build the packages for Debian 12 and 13, and print their paths
    ///
    /// Build them on Debian 12, because programs that are built on Debian 13 may need its newer C library.
    Package(package::Options),
    /// Build the container image of the CSI driver as an archive, and print its path
    ///
    /// It needs mmdebstrap but no container engine. Build it on Debian 12, whose C library the image has.
    Image(image::Options),
    /// Test the package and the Ansible collection on booted Debian hosts (needs root)
    ///
    /// The hosts are systemd-nspawn containers on a private network. The command installs the programs that it
    /// needs with apt-get, and downloads Debian 12, Debian 13 and Ansible into a cache.
    Hosts(hosts::Options),
    /// Test volumes as the disks of Linux guests under QEMU, and as block devices inside them (needs root)
    ///
    /// The guests are emulated, and need QEMU 10 but no KVM. The command installs the programs that it needs with
    /// apt-get, and builds a Debian 12 image in /var/cache/blockd-hosts. If BLOCKD_BIN_DIR is set, it tests the
    /// programs in that directory instead of building them.
    Guests(guests::Options),
    /// Test the metrics and alerts with a real Prometheus, and the dashboard with a real browser
    ///
    /// As root on Debian, the command installs Prometheus, Chromium and fio with apt-get if they are missing. If
    /// BLOCKD_BIN_DIR is set, it tests the programs in that directory instead of building them.
    Monitoring(monitoring::Options),
    /// Test encrypted volumes with a real Vault server
    ///
    /// Unless `vault` is on the PATH, the command installs it from conda-forge into target/vault, with micromamba,
    /// mamba or conda. If BLOCKD_BIN_DIR is set, it tests the programs in that directory instead of building them.
    Vault,
    /// Test backups with a real S3 server, with nodes that are killed, and for their speed
    ///
    /// Unless `garage` is on the PATH, the command installs it from conda-forge into target/garage.
    Backups,
    /// Record the formats of the current version in tests/fixtures/releases, as part of making a release
    Fixtures,
    /// Measure performance and compare it with the project's targets
    ///
    /// Benchmarks need an otherwise idle machine, and fail if a target is missed. As root on Debian they
    /// install fio and qemu-io if these are missing.
    #[command(subcommand)]
    Bench(bench::Benchmark),
    /// Fuzz the parsers of untrusted input with libFuzzer (needs a C++ compiler)
    Fuzz(fuzz::Options),
    /// Fuzz each target for a minute, then run simulator seeds that differ every day
    Nightly {
        /// Number of seeds; the default takes about five hours on two cores
        #[arg(long, default_value_t = 100_000)]
        seeds: u64,
        /// First seed [default: a million times the days since 1970]
        #[arg(long, value_name = "SEED")]
        from: Option<u64>,
    },
    /// Run an optimized build of the simulator; `cargo xtask sim --help` lists its options
    #[command(disable_help_flag = true)]
    Sim {
        /// Arguments for the simulator
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        args: Vec<String>,
    },
}

fn main() -> ExitCode {
    match run(Task::parse()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(e) => {
            eprintln!("error: {e:#}");
            ExitCode::FAILURE
        }
    }
}

fn run(task: Task) -> Result<()> {
    std::env::set_current_dir(binaries::workspace_root())?;
    match task {
        Task::Verify => verify::run(),
        Task::Demo => demo::run(),
        Task::Dist => binaries::build_dist().map(|dir| println!("{}", dir.display())),
        Task::Package(options) => package::run(&options),
        Task::Image(options) => image::run(&options),
        Task::Hosts(options) => hosts::run(options),
        Task::Guests(options) => guests::run(options),
        Task::Monitoring(options) => monitoring::run(&options),
        Task::Vault => vault::run(),
        Task::Backups => backups::run(),
        Task::Fixtures => record_fixtures(),
        Task::Bench(benchmark) => benchmark.run(),
        Task::Fuzz(options) => fuzz::run(&options),
        Task::Nightly { seeds, from } => nightly(seeds, from),
        Task::Sim { args } => {
            let seeds = args.iter().skip_while(|arg| *arg != "--seeds").nth(1).and_then(|n| n.parse().ok());
            binaries::simulator(seeds >= Some(LTO_MIN_SEEDS))?.args(args).run_attached()
        }
    }
}

fn record_fixtures() -> Result<()> {
    // The end-to-end test records the database, so the test that reads it must wait for the second run.
    let mut record = binaries::cargo("test --quiet --tests released_ -- --skip released_databases");
    record.env("RECORD_FIXTURES", "1").run_attached()?;
    binaries::cargo("test --quiet --tests released_").run_attached()
}

fn nightly(seeds: u64, from: Option<u64>) -> Result<()> {
    let day = SystemTime::now().duration_since(UNIX_EPOCH)?.as_secs() / 86_400;
    let args = format!("--seeds {seeds} --from {}", from.unwrap_or(day * SEEDS_PER_DAY));
    println!("To repeat tonight's seeds: cargo xtask sim {args}");
    // A finding of the fuzzer must not cost the simulator its night.
    let fuzzed = fuzz::run(&fuzz::Options::default()).inspect_err(|e| eprintln!("error: {e:#}"));
    binaries::simulator(seeds >= LTO_MIN_SEEDS)?.words(&args).run_attached()?;
    ensure!(fuzzed.is_ok(), "fuzzing failed; see above");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::CommandFactory;

    #[test]
    fn argument_definitions_are_consistent() {
        Task::command().debug_assert();
    }

    #[test]
    fn sim_passes_all_options_through() {
        let Task::Sim { args } = Task::parse_from(["xtask", "sim", "--help", "--seeds", "5"]) else {
            panic!("expected the task `sim`");
        };
        assert_eq!(args, ["--help", "--seeds", "5"]);
    }
}
