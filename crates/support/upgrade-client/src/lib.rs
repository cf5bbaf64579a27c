//! The connection from a daemon to its Debian package: the marks of a pending restart, and the helper for upgrades.
//!
//! The helper, `deploy/debian/upgrade`, runs outside the daemons' sandboxes. It receives one fixed word, so no order
//! can choose a source, a version or an option.
#![forbid(unsafe_code)]
#![warn(missing_docs)]

use proto::limits::STOP_ORDER_LIFETIME_MS;
use schema::v1::{HostAction, HostOrder, HostState, PackageRelease, PackageState, PackageTask};
use std::io::{self, Write};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// The units name the helper's directory in this variable. A development cluster therefore leaves the package alone.
const DIR_VARIABLE: &str = "BLOCKD_UPGRADE_DIR";
/// The files that may configure the APT source.
pub const SOURCES: [&str; 2] =
    ["/etc/apt/sources.list.d/blockd.list", "/etc/apt/sources.list.d/blockd.sources"];

/// Runs one step of an upgrade at a time. Clones share their state.
#[derive(Clone, Debug)]
pub struct Package {
    dir: Option<PathBuf>,
    /// The daemons for which this one acts.
    daemons: &'static [&'static str],
    /// The word that restarts them.
    restart: &'static str,
    task: Arc<Mutex<PackageTask>>,
}

/// Returns whether an order to stop, which is based on the state `basis`, is still valid.
#[must_use]
pub fn is_recent(basis: &HostState, now: &HostState) -> bool {
    basis.process == now.process && now.clock_ms.abs_diff(basis.clock_ms) <= STOP_ORDER_LIFETIME_MS
}

impl Package {
    /// Returns the connection for a blockd, which also acts for its metad.
    #[must_use]
    pub fn of_node() -> Package {
        let dir = std::env::var_os(DIR_VARIABLE).map(PathBuf::from);
        Package { dir, daemons: &["blockd", "metad"], restart: "restart", task: Arc::default() }
    }

    /// Returns the connection for a metad. It never restarts a blockd, whose volumes the leader has not checked.
    #[must_use]
    pub fn of_witness() -> Package {
        Package { daemons: &["metad"], restart: "restart-metad", ..Package::of_node() }
    }

    /// Returns the current state.
    #[must_use]
    pub fn state(&self) -> PackageState {
        let read_mark = |daemon: &&str| {
            let mark = std::fs::read_to_string(self.dir.as_ref()?.join(format!("pending-{daemon}"))).ok()?;
            Some(parse_release(&mark).unwrap_or_default())
        };
        PackageState {
            version: proto::compat::VERSION.into(),
            has_helper: self.socket().is_some_and(|socket| socket.exists()),
            has_source: SOURCES.iter().any(|path| Path::new(path).exists()),
            task: Some(self.task().clone()),
            pending: self.daemons.iter().find_map(read_mark),
        }
    }

    /// Starts the step that an order names, unless it is the latest one. `now` is the state of this daemon.
    ///
    /// # Errors
    ///
    /// Refuses a late order to restart, and any order while another step runs.
    pub fn start(&self, order: &HostOrder, now: &HostState) -> Result<(), String> {
        let word = match order.action() {
            HostAction::Fetch => "fetch",
            HostAction::Install => "install",
            HostAction::Restart if order.basis.as_ref().is_some_and(|basis| is_recent(basis, now)) => {
                self.restart
            }
            HostAction::Restart => return Err("the order to restart has arrived too late".into()),
            _ => return Err("the order is no step of an upgrade".into()),
        };
        let socket = self.socket().ok_or("this daemon was not started by the Debian package")?;
        let mut task = self.task();
        if task.upgrade == order.upgrade && task.action == order.action {
            return Ok(());
        }
        if task.is_running {
            return Err("a step of an earlier upgrade is still running".into());
        }
        let this = self.clone();
        // Tokio would wait for a blocking task at exit, while the helper waits for that exit.
        let thread = std::thread::Builder::new().name("upgrade".into());
        thread.spawn(move || this.finish(ask(&socket, word))).map_err(|error| error.to_string())?;
        *task = PackageTask {
            upgrade: order.upgrade,
            action: order.action,
            is_running: true,
            ..PackageTask::default()
        };
        Ok(())
    }

    fn finish(&self, response: io::Result<String>) {
        let response = response.unwrap_or_else(|error| format!("error blockd-upgrade.socket: {error}"));
        let mut task = self.task();
        task.is_running = false;
        match response.split_once(' ') {
            Some(("ok", release)) => task.release = parse_release(release),
            Some((_, reason)) => task.error = Some(reason.trim().into()),
            None => task.error = Some("the step was interrupted".into()),
        }
    }

    fn socket(&self) -> Option<PathBuf> {
        Some(self.dir.as_ref()?.join("helper.sock"))
    }

    fn task(&self) -> MutexGuard<'_, PackageTask> {
        self.task.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn ask(socket: &Path, word: &str) -> io::Result<String> {
    let mut stream = UnixStream::connect(socket)?;
    writeln!(stream, "{word}")?;
    io::read_to_string(stream)
}

/// Parses a line such as `0.3.0 10..=11`.
fn parse_release(line: &str) -> Option<PackageRelease> {
    let (version, levels) = line.trim().split_once(' ')?;
    let (min, max) = levels.split_once("..=")?;
    Some(PackageRelease {
        version: version.into(),
        level_min: min.parse().ok()?,
        level_max: max.parse().ok()?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::{BufRead, BufReader};
    use std::os::unix::net::UnixListener;

    #[test]
    fn a_witness_ignores_the_mark_of_a_blockd() {
        let dir = tempfile::tempdir().unwrap();
        let pending = |package: Package| Package { dir: Some(dir.path().into()), ..package }.state().pending;
        std::fs::write(dir.path().join("pending-blockd"), "0.4.0 10..=11").unwrap();
        let release = PackageRelease { version: "0.4.0".into(), level_min: 10, level_max: 11 };
        assert_eq!(pending(Package::of_node()), Some(release));
        assert_eq!(pending(Package::of_witness()), None);
    }

    #[test]
    fn steps_run_one_at_a_time_and_only_ok_is_a_success() {
        let dir = tempfile::tempdir().unwrap();
        let helper = UnixListener::bind(dir.path().join("helper.sock")).unwrap();
        let package = Package { dir: Some(dir.path().into()), ..Package::of_node() };
        let start = |action: HostAction, upgrade: u64| {
            let order = HostOrder { action: action.into(), upgrade, ..HostOrder::default() };
            package.start(&order, &HostState::default())
        };
        assert!(start(HostAction::Restart, 1).unwrap_err().contains("too late"));
        for (upgrade, response, error) in [
            (1, "ok 0.4.0 10..=11\n", None),
            (2, "error not signed\n", Some("not signed")),
            (3, "", Some("the step was interrupted")),
        ] {
            start(HostAction::Fetch, upgrade).unwrap();
            start(HostAction::Fetch, upgrade).unwrap();
            start(HostAction::Install, upgrade).unwrap_err();
            let (mut stream, _) = helper.accept().unwrap();
            assert_eq!(BufReader::new(&stream).lines().next().unwrap().unwrap(), "fetch");
            stream.write_all(response.as_bytes()).unwrap();
            drop(stream);
            while package.task().is_running {
                std::thread::yield_now();
            }
            let task = package.task();
            assert_eq!(task.error.as_deref(), error);
            assert_eq!(task.release.is_some(), error.is_none());
        }
    }
}
