//! `cargo xtask`: the project's build chores. `cargo xtask --help` lists them.
//!
//! Cargo builds this program before any task can start, so it links none of the daemons. It builds them with
//! cargo and runs them through the [`e2e`] library. Each larger task has a module of the same name.

mod bench;
mod fuzz;
mod image;
mod manual;
mod package;
mod preflight;
mod publisher;
mod release;
mod source;
mod tools;
mod verify;

use anyhow::{Context, Result};
use clap::Parser;
use e2e::{Run, binaries};
use std::os::unix::process::CommandExt;
use std::process::{Command, ExitCode};

/// From this many seeds on, link-time optimization saves more time than it costs.
const LTO_MIN_SEEDS: u64 = 3_000;

/// Build, test and measure blockd.
#[derive(Parser)]
#[command(name = "xtask", bin_name = "cargo xtask")]
enum Task {
    /// Run the checks that every change must pass, or with --all every suite
    ///
    /// Without options, it checks formatting and clippy, runs all tests that are not ignored and 50 simulator
    /// seeds, and requires the simulator to find every seeded bug. As root on Debian, it first installs missing NBD
    /// clients and network tools with apt-get. Otherwise it skips the tests that need them and lists these at the
    /// end. With CI=true, a skipped test is a failure.
    ///
    /// The suites run the ignored tests and everything that needs a server, a browser, booted hosts or a virtual
    /// machine. They install what they need with apt-get and from conda-forge, and keep their results and logs in
    /// target/verify. If BLOCKD_BIN_DIR is set, they test the programs in that directory and save no results.
    Verify(verify::Options),
    /// Build blockd and run `blockctl demo`: a node failure, a snapshot, a clone and a rollback
    ///
    /// On a terminal the cluster then keeps running, for you to try, until you press Ctrl-C. It is created in TMPDIR.
    Demo,
    /// Build optimized binaries for installation and print their directory
    Dist,
    /// Build the packages for Debian 12 and 13 and a plain archive of the programs, and print their paths
    ///
    /// Build them on Debian 12, because programs that are built on Debian 13 may need its newer C library. The manual
    /// needs mdBook 0.5: unless it is on the PATH, micromamba or else cargo installs it in target/tools.
    Package(package::Options),
    /// Build the container image of the CSI driver as an archive, and print its path
    ///
    /// It needs mmdebstrap but no container engine. Build it on Debian 12, whose C library the image has.
    Image(image::Options),
    /// Build everything that a release publishes, in target/publish
    ///
    /// The directory `files` gets the packages, the plain archive, the image, the Helm chart, the Ansible collection,
    /// the bills of materials, the notes and the checksums. If the release is signed, the directory `site` gets the
    /// manual and the APT and Helm repositories, as static files. Nothing is uploaded.
    ///
    /// Run it as root on Debian 12. It installs its tools with apt-get, pip and micromamba.
    Release(release::Options),
    /// Record the formats that tests/fixtures/formats lacks for the newest feature level
    Fixtures,
    /// Measure performance and compare it with the project's targets
    ///
    /// Benchmarks need an otherwise idle machine, and fail if a target is missed. As root on Debian they
    /// install fio and qemu-io if these are missing.
    #[command(subcommand)]
    Bench(bench::Benchmark),
    /// Fuzz the parsers of untrusted input with libFuzzer (needs a C++ compiler)
    Fuzz(fuzz::Options),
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

fn demo() -> Result<()> {
    preflight::demo()?;
    eprintln!("Building blockd. The first build takes several minutes.");
    let blockctl = binaries::minimal()?.join("blockctl");
    // The demo replaces this process, so that after Ctrl-C the shell waits for its cleanup.
    let error = Command::new(&blockctl).arg("demo").exec();
    Err(error).with_context(|| format!("cannot run {}", blockctl.display()))
}

fn run(task: Task) -> Result<()> {
    std::env::set_current_dir(binaries::workspace_root())?;
    match task {
        Task::Verify(options) => verify::run(&options),
        Task::Demo => demo(),
        Task::Dist => binaries::build_dist().map(|dir| println!("{}", dir.display())),
        Task::Package(options) => package::run(&options),
        Task::Image(options) => image::build(&options).map(|archive| println!("{}", archive.display())),
        Task::Release(options) => release::run(&options),
        Task::Fixtures => record_fixtures(),
        Task::Bench(benchmark) => benchmark.run(),
        Task::Fuzz(options) => fuzz::run(&options),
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
