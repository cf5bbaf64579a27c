//! The suites of `cargo xtask verify --all`.
//!
//! An ignored test belongs to the suite that has the longest prefix of its full name. For example,
//! `e2e::faults::random_faults::a_test` belongs to `jepsen-like` and not to `faults`.

use super::default;
use super::harness::IgnoredTest;
use crate::{fuzz, tools};
use anyhow::{Result, ensure};
use e2e::{Run, binaries, prerequisites};
use std::process::Command;
use std::time::{SystemTime, UNIX_EPOCH};

/// The name of the suite that consists of `cargo xtask verify`.
pub const DEFAULT: &str = "default";
/// The name of the suite that runs the README's commands, and so also [`DEFAULT`], on the last commit.
pub const CLEAN_ROOM: &str = "clean-room";

/// The distance between the first simulator seeds of two consecutive days.
const SEEDS_PER_DAY: u64 = 1_000_000;
/// The simulator's runs: the number of seeds, and the option that forces one kind of scenario.
const SIMULATOR_RUNS: [(u32, &str); 13] = [
    (1000, ""),
    (200, "--snapshots"),
    (200, "--pools"),
    (200, "--shards"),
    (200, "--restores"),
    (200, "--full"),
    (200, "--publications"),
    (200, "--shares"),
    (200, "--blackouts"),
    (150, "--rescues"),
    (200, "--marks"),
    (50, "--large"),
    (200, "--schedules"),
];

/// A named group of checks that runs as a unit.
pub struct Suite {
    pub name: &'static str,
    pub description: &'static str,
    pub needs_root: bool,
    /// What must exist before the suite starts. Tests install the Debian packages that they need themselves.
    pub needs: &'static [Need],
    pub queue: Queue,
    pub work: Work,
}

/// Decides when a suite runs. Each queue runs one test at a time.
///
/// Tests with real daemons spend much of their time waiting, so all queues but the last run at the same time.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Queue {
    /// Tests on development clusters.
    Clusters,
    /// Tests of the CSI driver, and tests that boot hosts or virtual machines.
    Platforms,
    /// Checks that only compute. They have the lowest priority, and so use the CPU time that the tests leave.
    Background,
    /// Checks that need all cores. They start when the other queues are empty.
    Exclusive,
}

/// The content of a suite.
pub enum Work {
    /// The ignored tests whose full names start with one of these prefixes.
    Tests(&'static [&'static str]),
    /// A check that is not a Rust test.
    Check(fn() -> Result<()>),
}

/// Something that the runner builds or installs once, for all suites that need it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Need {
    /// The optimized programs, in the directory `BLOCKD_BIN_DIR`.
    Programs,
    /// The Debian package of those programs, in the file `BLOCKD_PACKAGE`, and the optional ones in
    /// `BLOCKD_PVE_PACKAGE`, `BLOCKD_SHARE_PACKAGE` and `BLOCKD_FILES_PACKAGE`.
    Package,
    /// A draft release of those programs, in the directory `BLOCKD_RELEASE`.
    Release,
    /// The packages of the [previous release](super::previous), in the files `BLOCKD_PREVIOUS_PACKAGE`,
    /// `BLOCKD_PREVIOUS_PVE_PACKAGE` and `BLOCKD_PREVIOUS_SHARE_PACKAGE`.
    PreviousPackages,
    /// A program that Debian does not package, on the `PATH`. It is installed from conda-forge if it is missing.
    Tool(&'static str),
}

/// All suites. Those of one queue run in this order.
pub const SUITES: &[Suite] = &[
    Suite {
        name: DEFAULT,
        description: "Everything that `cargo xtask verify` runs, with no test skipped",
        needs_root: true,
        needs: &[],
        queue: Queue::Exclusive,
        work: Work::Check(|| default::run(default::Skips::Fail)),
    },
    Suite {
        name: "clippy",
        description: "The tests and examples pass clippy too",
        needs_root: false,
        needs: &[],
        queue: Queue::Background,
        work: Work::Check(|| binaries::cargo("clippy --all-targets -- -D warnings").run_attached()),
    },
    Suite {
        name: "rustdoc",
        description: "The documentation of all crates builds without warnings",
        needs_root: false,
        needs: &[],
        queue: Queue::Background,
        work: Work::Check(|| {
            binaries::cargo("doc --no-deps").env("RUSTDOCFLAGS", "-D warnings").run_attached()
        }),
    },
    Suite {
        name: "dependencies",
        description: "The licenses, bans and sources of deny.toml",
        needs_root: false,
        needs: &[Need::Tool("cargo-deny")],
        queue: Queue::Background,
        work: Work::Check(check_dependencies),
    },
    Suite {
        name: "javascript",
        description: "The dashboard's scripts agree with the schema, and pass the linter and the formatter",
        needs_root: false,
        needs: &[],
        queue: Queue::Background,
        work: Work::Check(check_javascript),
    },
    Suite {
        name: "recovery-model",
        description: "Every order of events in the recovery of one chunk, with up to three faults",
        needs_root: false,
        needs: &[],
        queue: Queue::Background,
        work: Work::Tests(&["recovery-model::"]),
    },
    Suite {
        name: "models",
        description: "Long searches in the models of a session, a store, the metadata and a backup repository",
        needs_root: false,
        needs: &[],
        queue: Queue::Background,
        work: Work::Tests(&[
            "replication::",
            "store::",
            "cluster::",
            "node::rescue::",
            "repository::tests::races::",
        ]),
    },
    Suite {
        name: "simulator",
        description: "3,200 simulator seeds that differ every day",
        needs_root: false,
        needs: &[],
        queue: Queue::Background,
        work: Work::Check(simulate),
    },
    Suite {
        name: "fuzz",
        description: "Each fuzz target for a minute",
        needs_root: false,
        needs: &[],
        queue: Queue::Exclusive,
        work: Work::Check(|| fuzz::run(&fuzz::Options::default())),
    },
    Suite {
        name: "volumes",
        description: "NBD clients, snapshots, clones, streams, pools, mappings, and the read cache with Redis",
        needs_root: true,
        needs: &[Need::Programs],
        queue: Queue::Clusters,
        work: Work::Tests(&[
            "e2e::clients::",
            "e2e::data_path::remote_nbd::",
            "e2e::volumes::",
            "e2e::operations::",
        ]),
    },
    Suite {
        name: "faults",
        description: "Node failures, power losses, corruption, full drives, metadata loss and a saturated network",
        needs_root: true,
        needs: &[Need::Programs],
        queue: Queue::Clusters,
        work: Work::Tests(&["e2e::faults::", "e2e::proxmox::"]),
    },
    Suite {
        name: "jepsen-like",
        description: "Random faults on five nodes in network namespaces",
        needs_root: true,
        needs: &[Need::Programs],
        queue: Queue::Clusters,
        work: Work::Tests(&["e2e::faults::random_faults::"]),
    },
    Suite {
        name: "backups",
        description: "Backups on two real S3 servers, standby clusters and cold volumes",
        needs_root: true,
        needs: &[Need::Programs, Need::Tool("garage"), Need::Tool("minio")],
        queue: Queue::Clusters,
        work: Work::Tests(&["e2e::backups::", "repository::tests::garage::"]),
    },
    Suite {
        name: "safety",
        description: "Combinations of features and faults that must lose no data, and a model-based test",
        needs_root: true,
        needs: &[Need::Programs, Need::Tool("garage")],
        queue: Queue::Clusters,
        work: Work::Tests(&["e2e::safety::"]),
    },
    Suite {
        name: "vault",
        description: "Encrypted volumes with a real Vault server",
        needs_root: false,
        needs: &[Need::Programs, Need::Tool("vault")],
        queue: Queue::Clusters,
        work: Work::Tests(&["e2e::encryption::"]),
    },
    Suite {
        name: "monitoring",
        description: "Metrics and alerts with Prometheus, the dashboard with Chromium, and doctor with real faults",
        needs_root: true,
        needs: &[Need::Programs],
        queue: Queue::Clusters,
        work: Work::Tests(&["e2e::monitoring::"]),
    },
    Suite {
        name: "csi",
        description: "The CSI driver with each file system, with PostgreSQL and with 200 volumes",
        needs_root: true,
        needs: &[Need::Programs, Need::Tool("etcd"), Need::Tool("kube-apiserver")],
        queue: Queue::Platforms,
        work: Work::Tests(&["kubernetes::"]),
    },
    Suite {
        name: "upgrade",
        description: "Rolling upgrades from the previous release under load: with apt, the dashboard and Ansible",
        needs_root: true,
        needs: &[Need::Programs, Need::Package, Need::PreviousPackages],
        queue: Queue::Platforms,
        work: Work::Tests(&["e2e::upgrade::", "hosts::upgrade::", "hosts::ansible::upgrade::"]),
    },
    Suite {
        name: "hosts",
        description: "The package and the Ansible collection on booted Debian hosts",
        needs_root: true,
        needs: &[Need::Programs, Need::Package],
        queue: Queue::Platforms,
        work: Work::Tests(&["hosts::"]),
    },
    Suite {
        name: "release",
        description: "The files of a release, and an installation from its APT repository",
        needs_root: true,
        needs: &[Need::Release],
        queue: Queue::Platforms,
        work: Work::Tests(&["hosts::release::"]),
    },
    Suite {
        name: "guests",
        description: "Volumes as the disks of Linux guests under QEMU, and as kernel devices inside them",
        needs_root: true,
        needs: &[Need::Programs, Need::Package],
        queue: Queue::Platforms,
        work: Work::Tests(&["guests::"]),
    },
    Suite {
        name: "shares",
        description: "Linux guests mount shares while their servers fail, and a host mounts its own share",
        needs_root: true,
        needs: &[Need::Programs, Need::Package],
        queue: Queue::Exclusive,
        work: Work::Tests(&["e2e::shares::", "guests::shares::", "guests::adoption::share::"]),
    },
    Suite {
        name: "files",
        description: "Single files from the points of a Linux guest, from damaged disks, and under faults",
        needs_root: true,
        needs: &[Need::Programs],
        // The appliances are emulated, and one test rules out an election.
        queue: Queue::Exclusive,
        work: Work::Tests(&["e2e::files::"]),
    },
    Suite {
        name: "adoption",
        description: "Three Linux guests with LVM move their thin pools' disks to blockd",
        needs_root: true,
        needs: &[Need::Programs, Need::Package],
        queue: Queue::Exclusive,
        work: Work::Tests(&["guests::adoption::"]),
    },
    Suite {
        name: "zfs",
        description: "A Linux guest moves a disk from a ZFS mirror and a RAIDZ to blockd, and back",
        needs_root: true,
        needs: &[Need::Programs, Need::Package],
        queue: Queue::Exclusive,
        work: Work::Tests(&["guests::adoption::zfs::"]),
    },
    Suite {
        name: "partial",
        description: "Drives, system disks, links and clocks that are half broken, and overloaded hosts",
        needs_root: true,
        needs: &[Need::Programs],
        // The diagnosis blames no hardware on a host that is short of CPU time.
        queue: Queue::Exclusive,
        work: Work::Tests(&["e2e::partial::"]),
    },
    Suite {
        name: "site",
        description: "Seven drives of 1.9 TiB and 48 disks, aged by a month, through every operation and failure",
        needs_root: false,
        needs: &[Need::Programs],
        queue: Queue::Exclusive,
        work: Work::Tests(&["e2e::site::"]),
    },
    Suite {
        name: "soak",
        description: "Seven booted hosts with guests, backups and an upgrade, under faults, power cuts and a faulty repository",
        needs_root: true,
        needs: &[Need::Programs, Need::Package, Need::PreviousPackages],
        queue: Queue::Exclusive,
        work: Work::Tests(&["hosts::soak::"]),
    },
    Suite {
        name: CLEAN_ROOM,
        description: "The README's commands on a minimal Debian 12, from a tarball of the last commit",
        needs_root: true,
        needs: &[],
        queue: Queue::Exclusive,
        work: Work::Tests(&["e2e::clean_room::"]),
    },
];

/// Returns each prefix of test names, with the name of its suite.
fn prefixes() -> impl Iterator<Item = (&'static str, &'static str)> {
    SUITES.iter().flat_map(|suite| {
        let prefixes = if let Work::Tests(prefixes) = suite.work { prefixes } else { &[] };
        prefixes.iter().map(|prefix| (*prefix, suite.name))
    })
}

fn longest_prefix(test: &str) -> Option<(&'static str, &'static str)> {
    prefixes().filter(|(prefix, _)| test.starts_with(prefix)).max_by_key(|(prefix, _)| prefix.len())
}

/// Returns the name of the suite that runs the ignored test with this full name.
pub fn suite_of(test: &str) -> Option<&'static str> {
    longest_prefix(test).map(|(_, suite)| suite)
}

/// Fails if an ignored test belongs to no suite, or if a suite names tests that do not exist.
pub fn check_membership(tests: &[IgnoredTest]) -> Result<()> {
    check_names(&Vec::from_iter(tests.iter().map(IgnoredTest::full_name)))
}

fn check_names(tests: &[String]) -> Result<()> {
    let orphans = Vec::from_iter(tests.iter().filter(|test| suite_of(test).is_none()));
    ensure!(
        orphans.is_empty(),
        "no suite runs these ignored tests; remove `#[ignore]`, or add them to a suite in {}: {orphans:#?}",
        file!()
    );
    for (prefix, suite) in prefixes() {
        ensure!(
            tests.iter().any(|test| longest_prefix(test) == Some((prefix, suite))),
            "the suite {suite} has no ignored test that starts with `{prefix}`; correct the prefix in {}",
            file!()
        );
    }
    Ok(())
}

/// Leaves out the advisories, because their database is not in a package registry. The GitHub workflow checks them.
fn check_dependencies() -> Result<()> {
    tools::command("cargo-deny")?.words("check bans licenses sources").run_attached()
}

/// Installs the tools in the versions of `package-lock.json`, and runs them on the dashboard.
fn check_javascript() -> Result<()> {
    prerequisites::require(&["npm"])?;
    let dir = binaries::workspace_root().join("crates/control/dashboard");
    Command::new("npm").current_dir(&dir).words("ci --ignore-scripts --no-audit --no-fund").run_attached()?;
    Command::new("npm").current_dir(&dir).words("run check").run_attached()
}

fn simulate() -> Result<()> {
    let day = SystemTime::now().duration_since(UNIX_EPOCH)?.as_secs() / 86_400;
    for (seeds, scenario) in SIMULATOR_RUNS {
        let args = format!("--seeds {seeds} --from {} {scenario}", day * SEEDS_PER_DAY);
        println!("cargo xtask sim {args}");
        binaries::simulator(false)?.words(&args).run_attached()?;
    }
    println!("cargo xtask sim --costs");
    binaries::simulator(false)?.words("--costs").run_attached()?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn one_test_per_prefix() -> Vec<String> {
        prefixes().map(|(prefix, _)| format!("{prefix}a_test")).collect()
    }

    #[test]
    fn each_documented_feature_names_suites_that_exist() {
        let page = include_str!("../../../../docs/reference/features.md");
        let (_, table) = page.split_once("| Feature | Checked by | Not tested |\n").unwrap();
        for row in table.lines().skip(1).take_while(|line| line.starts_with('|')) {
            let names = Vec::from_iter(row.split('|').nth(2).unwrap().split('`').skip(1).step_by(2));
            assert!(!names.is_empty(), "this row names no suite: {row}");
            for name in names {
                assert!(SUITES.iter().any(|suite| suite.name == name), "`{name}` is not a suite: {row}");
            }
        }
    }

    #[test]
    fn the_nightly_workflow_runs_each_suite_in_one_job() {
        let workflow = include_str!("../../../../.github/workflows/nightly.yml");
        let jobs = workflow.lines().filter_map(|line| line.trim().strip_prefix("suites: "));
        let mut listed = Vec::from_iter(jobs.flat_map(|suites| suites.split(',')));
        // The clean room runs the default level.
        listed.push(DEFAULT);
        listed.sort_unstable();

        let mut all = Vec::from_iter(SUITES.iter().map(|suite| suite.name));
        all.sort_unstable();
        assert_eq!(listed, all);
    }

    #[test]
    fn the_longest_prefix_decides() {
        assert_eq!(suite_of("e2e::faults::fencing::a_test"), Some("faults"));
        assert_eq!(suite_of("e2e::faults::random_faults::a_test"), Some("jepsen-like"));
    }

    #[test]
    fn an_ignored_test_without_a_suite_is_an_error() {
        let mut tests = one_test_per_prefix();
        check_names(&tests).unwrap();
        tests.push("unknown::a_test".into());
        assert!(check_names(&tests).unwrap_err().to_string().contains("unknown::a_test"));
    }

    #[test]
    fn a_prefix_without_a_test_is_an_error() {
        let mut tests = one_test_per_prefix();
        tests.retain(|test| test != "e2e::faults::a_test");
        assert!(check_names(&tests).unwrap_err().to_string().contains("the suite faults"));
    }
}
