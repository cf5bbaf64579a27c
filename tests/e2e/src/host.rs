//! Shares this machine between the tests of one process.

use crate::{ClusterBuilder, binaries};
use anyhow::{Result, anyhow};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::{Arc, Condvar, Mutex, OnceLock};

static FREE_SLOTS: Mutex<usize> = Mutex::new(Host::SLOTS);
static SLOTS_RELEASED: Condvar = Condvar::new();
/// Held while waiting for slots, so that tests that need one slot do not overtake a test that needs all.
static QUEUE: Mutex<()> = Mutex::new(());

/// A number of slots, released when dropped.
struct Reservation(usize);

impl Reservation {
    fn acquire(slots: usize) -> Reservation {
        let _first_in_queue = QUEUE.lock().expect("not poisoned");
        let free = FREE_SLOTS.lock().expect("not poisoned");
        *SLOTS_RELEASED.wait_while(free, |free| *free < slots).expect("not poisoned") -= slots;
        Reservation(slots)
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        *FREE_SLOTS.lock().expect("not poisoned") += self.0;
        SLOTS_RELEASED.notify_all();
    }
}

/// A set of up-to-date binaries and the right to run them on this machine.
///
/// The constructors block until it is the caller's turn. The turn lasts until the `Host` and all its clusters
/// are dropped. A test must create only one `Host`, or it may wait for itself.
#[derive(Clone)]
pub struct Host {
    bin_dir: PathBuf,
    /// Environment variables for the workspace's programs.
    pub(crate) variables: Vec<(&'static str, PathBuf)>,
    _reservation: Arc<Reservation>,
}

impl Host {
    /// The number of tests that may run clusters at once. They share one disk, however many cores there are.
    pub const SLOTS: usize = 3;

    /// Uses debug binaries, alongside other tests. This is the right choice for most tests.
    pub fn shared() -> Result<Host> {
        Host::new(1, dev_binaries)
    }

    /// Uses debug binaries while no other test runs. For tests that load from other tests would disturb.
    pub fn exclusive() -> Result<Host> {
        Host::new(Host::SLOTS, dev_binaries)
    }

    /// Uses the optimized programs of the packages while no other test runs. For long tests and benchmarks.
    pub fn optimized() -> Result<Host> {
        Host::new(Host::SLOTS, binaries::optimized)
    }

    /// Like [`Host::optimized`], for tests that also need `powercut-fs` or `jepsen-like`.
    pub fn optimized_with_test_tools() -> Result<Host> {
        Host::new(Host::SLOTS, binaries::optimized_with_test_tools)
    }

    fn new(slots: usize, build: fn() -> Result<PathBuf>) -> Result<Host> {
        let reservation = Arc::new(Reservation::acquire(slots));
        Ok(Host { bin_dir: build()?, variables: Vec::new(), _reservation: reservation })
    }

    /// Returns a host that shares this one's turn, but uses the binaries in `bin_dir`.
    #[must_use]
    pub fn with_binaries(&self, bin_dir: &Path) -> Host {
        Host { bin_dir: bin_dir.into(), ..self.clone() }
    }

    /// Returns the directory of the binaries.
    pub fn bin_dir(&self) -> &Path {
        &self.bin_dir
    }

    /// Returns a command that runs one of the workspace's programs, such as `blockctl`.
    pub fn command(&self, program: &str) -> Command {
        let mut command = Command::new(self.bin_dir.join(program));
        command.stdin(Stdio::null()).envs(self.variables.clone());
        command
    }

    /// Describes a cluster of three metads and `nodes` storage nodes with one 512 MiB drive each.
    pub fn cluster(&self, nodes: u32) -> ClusterBuilder {
        ClusterBuilder::new(self.clone(), nodes)
    }
}

/// Builds the debug binaries once per process.
fn dev_binaries() -> Result<PathBuf> {
    static BUILT: OnceLock<Result<PathBuf>> = OnceLock::new();
    BUILT.get_or_init(binaries::dev).as_ref().cloned().map_err(|e| anyhow!("{e:#}"))
}
