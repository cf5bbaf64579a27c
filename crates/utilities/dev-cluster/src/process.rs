//! Starting, identifying and signalling the process of one daemon.
//!
//! Each daemon's directory has a `pid` file that holds the PID and start time of its most recent process.

use crate::error::{DevError, Result, io_error, read_optional};
use crate::layout::{Daemon, DevCluster};
use rustix::process::{Pid, PidfdFlags, Signal as RawSignal, pidfd_open, pidfd_send_signal};
use std::fs::File;
use std::io::Write;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

/// The size in bytes at which a log is rotated, by the running daemon or else at its next start.
const LOG_BYTES_MAX: u64 = 16 << 20;
/// The environment variable from which the daemons read that size.
const LOG_BYTES_MAX_VARIABLE: &str = "BLOCKD_LOG_MAX";
/// The number of log lines to show when a daemon exits during startup.
const TAIL_LINES: usize = 12;

/// A signal that `dev kill` can send.
#[derive(Clone, Copy, PartialEq, Eq, Debug, clap::ValueEnum)]
#[value(rename_all = "UPPER")]
pub enum Signal {
    /// Crash the daemon.
    Kill,
    /// Freeze the daemon.
    Stop,
    /// Resume a frozen daemon.
    Cont,
    /// Shut the daemon down cleanly.
    Term,
}

impl std::fmt::Display for Signal {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "SIG{}", format!("{self:?}").to_uppercase())
    }
}

/// The state of a process.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ProcessState {
    /// The process exists and is not stopped.
    Running,
    /// The process is stopped by SIGSTOP or a debugger.
    Stopped,
    /// The process has exited, even if it has not been reaped yet.
    Dead,
}

impl ProcessState {
    /// Returns the state's name in `dev status`.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            ProcessState::Running => "running",
            ProcessState::Stopped => "stopped",
            ProcessState::Dead => "dead",
        }
    }
}

/// The identity of a process. The start time distinguishes it from a later process with the same PID.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Process {
    /// The process ID.
    pub pid: u32,
    /// The start time in clock ticks since boot.
    start_time: u64,
}

/// Returns the state letter and start time of a process: fields 3 and 22 in `proc_pid_stat(5)`.
fn read_stat(pid: u32) -> Option<(char, u64)> {
    let text = std::fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    // Field 2 is the program name in parentheses. It may contain spaces and parentheses itself.
    let mut fields = text.rsplit_once(')')?.1.split_whitespace();
    let state = fields.next()?.chars().next()?;
    Some((state, fields.nth(18)?.parse().ok()?))
}

impl Process {
    pub(super) fn with_pid(pid: u32) -> Option<Process> {
        read_stat(pid).map(|(_, start_time)| Process { pid, start_time })
    }

    /// Returns the daemon's process if it is running or stopped.
    ///
    /// A malformed `pid` file counts as no process. Only a power failure tears the file, and that also ends
    /// the process. If the file was damaged in another way, a second process fails on the locked state
    /// directory.
    ///
    /// # Errors
    ///
    /// Fails if the `pid` file is unreadable.
    pub fn find(cluster: &DevCluster, daemon: Daemon) -> Result<Option<Process>> {
        let parse = |text: String| {
            let (pid, start_time) = text.trim().split_once(' ')?;
            Some(Process { pid: pid.parse().ok()?, start_time: start_time.parse().ok()? })
        };
        let process = read_optional(&cluster.daemon_dir(daemon).join("pid"))?.and_then(parse);
        Ok(process.filter(|process| process.state() != ProcessState::Dead))
    }

    /// Returns the current state of the process.
    #[must_use]
    pub fn state(self) -> ProcessState {
        match read_stat(self.pid).filter(|(_, start_time)| *start_time == self.start_time) {
            None | Some(('Z' | 'X', _)) => ProcessState::Dead,
            Some(('T' | 't', _)) => ProcessState::Stopped,
            Some(_) => ProcessState::Running,
        }
    }

    /// Sends `signal` to the process. Does nothing if it has exited.
    pub(super) fn signal(self, signal: Signal) -> std::io::Result<()> {
        let Some(pid) = i32::try_from(self.pid).ok().and_then(Pid::from_raw) else { return Ok(()) };
        // The pidfd pins one process. Checking the start time after opening it rules out PID reuse.
        let Ok(pidfd) = pidfd_open(pid, PidfdFlags::empty()) else { return Ok(()) };
        if self.state() == ProcessState::Dead {
            return Ok(());
        }
        let signal = match signal {
            Signal::Kill => RawSignal::KILL,
            Signal::Stop => RawSignal::STOP,
            Signal::Cont => RawSignal::CONT,
            Signal::Term => RawSignal::TERM,
        };
        match pidfd_send_signal(&pidfd, signal) {
            Ok(()) | Err(rustix::io::Errno::SRCH) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    /// Waits for the process to exit. Returns `false` if it is still there after `timeout`.
    pub(super) fn wait(self, timeout: Duration) -> bool {
        self.wait_for_state(timeout, |state| state == ProcessState::Dead)
    }

    /// Waits until the process has stopped or exited, for at most `timeout`.
    ///
    /// A timeout is no error: a process that waits for a drive stops as soon as that wait ends.
    pub(super) fn wait_until_stopped(self, timeout: Duration) {
        self.wait_for_state(timeout, |state| state != ProcessState::Running);
    }

    fn wait_for_state(self, timeout: Duration, is_expected: impl Fn(ProcessState) -> bool) -> bool {
        let deadline = Instant::now() + timeout;
        while !is_expected(self.state()) {
            if Instant::now() >= deadline {
                return false;
            }
            std::thread::sleep(Duration::from_millis(5));
        }
        true
    }
}

/// Returns the path of the program `name` in the directory of the running executable.
///
/// # Errors
///
/// Returns [`DevError::MissingProgram`] if there is no such file.
pub fn sibling_program(name: &str) -> Result<PathBuf> {
    let path = std::env::current_exe().map_err(io_error("/proc/self/exe"))?.with_file_name(name);
    if path.is_file() { Ok(path) } else { Err(DevError::MissingProgram(path)) }
}

fn open_log(path: &Path) -> std::io::Result<File> {
    if std::fs::metadata(path).is_ok_and(|metadata| metadata.len() > LOG_BYTES_MAX) {
        std::fs::rename(path, path.with_extension("old"))?;
    }
    File::options().create(true).append(true).open(path)
}

/// Returns the error for a daemon that has exited, with the end of its log.
fn exited(cluster: &DevCluster, daemon: Daemon) -> DevError {
    let log = cluster.log(daemon);
    let bytes = std::fs::read(&log).unwrap_or_default();
    let text = String::from_utf8_lossy(&bytes[bytes.len().saturating_sub(8192)..]);
    let lines: Vec<&str> = text.lines().collect();
    DevError::Exited { daemon, log, tail: lines[lines.len().saturating_sub(TAIL_LINES)..].join("\n") }
}

/// A daemon that this process has spawned and that may not be ready yet. Dropping it leaves the daemon
/// running.
pub(super) struct Spawned {
    pub daemon: Daemon,
    pub child: Child,
}

impl Spawned {
    /// Starts `daemon` in its own process group, so that Ctrl-C in the terminal does not reach it.
    pub fn new(cluster: &DevCluster, daemon: Daemon) -> Result<Spawned> {
        let program = sibling_program(daemon.role.program())?;
        let log = cluster.log(daemon);
        let stdout = open_log(&log).map_err(io_error(&log))?;
        let stderr = stdout.try_clone().map_err(io_error(&log))?;
        // The shell becomes the daemon only after its PID is recorded. If this process is killed before that, the
        // pipe closes and the shell exits, so no daemon runs that `dev down` could not find.
        let mut command = Command::new("/bin/sh");
        command.args(["-c", r#"read -r line && exec "$0" "$@" </dev/null"#]).arg(&program);
        for (flag, value) in cluster.arguments(daemon) {
            command.arg(flag).arg(value);
        }
        command.current_dir(cluster.daemon_dir(daemon));
        // blockd accesses its tables and buffers at random, so huge pages save CPU time
        // (`docs/internals/benchmarks.md`).
        command.env("GLIBC_TUNABLES", "glibc.malloc.hugetlb=1");
        command.env(LOG_BYTES_MAX_VARIABLE, LOG_BYTES_MAX.to_string());
        command.stdin(Stdio::piped()).stdout(stdout).stderr(stderr).process_group(0);
        let mut spawned = Spawned::record(cluster, daemon, command.spawn().map_err(io_error(&program))?)?;
        if let Some(mut pipe) = spawned.child.stdin.take() {
            pipe.write_all(b"\n").map_err(io_error(&program))?;
        }
        Ok(spawned)
    }

    /// Records `child` as the daemon's process by replacing its `pid` file atomically.
    pub fn record(cluster: &DevCluster, daemon: Daemon, child: Child) -> Result<Spawned> {
        let Process { pid, start_time } =
            Process::with_pid(child.id()).ok_or_else(|| exited(cluster, daemon))?;
        let path = cluster.daemon_dir(daemon).join("pid");
        let temporary = path.with_extension("new");
        std::fs::write(&temporary, format!("{pid} {start_time}\n")).map_err(io_error(&temporary))?;
        std::fs::rename(&temporary, &path).map_err(io_error(&path))?;
        Ok(Spawned { daemon, child })
    }

    /// Returns [`DevError::Exited`] if the daemon has exited.
    pub fn check_alive(&mut self, cluster: &DevCluster) -> Result<()> {
        if matches!(self.child.try_wait(), Ok(Some(_))) { Err(exited(cluster, self.daemon)) } else { Ok(()) }
    }
}

/// Kills and reaps a child process. Errors are ignored, because it may have exited already.
pub(super) fn kill_child(child: &mut Child) {
    let _ = child.kill();
    let _ = child.wait();
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reused_pid_is_not_signalled() {
        let this = Process::with_pid(std::process::id()).unwrap();
        assert_eq!(this.state(), ProcessState::Running);
        let predecessor = Process { start_time: this.start_time + 1, ..this };
        assert_eq!(predecessor.state(), ProcessState::Dead);
        // If the signal were delivered, it would kill the test.
        predecessor.signal(Signal::Kill).unwrap();
    }

    #[test]
    fn signals_stop_and_kill_a_process() {
        let mut child = Command::new("sleep").arg("60").spawn().unwrap();
        let process = Process::with_pid(child.id()).unwrap();
        process.signal(Signal::Stop).unwrap();
        process.wait_until_stopped(Duration::from_secs(60));
        assert_eq!(process.state(), ProcessState::Stopped);
        process.signal(Signal::Kill).unwrap();
        assert!(process.wait(Duration::from_secs(5)));
        child.wait().unwrap();
    }
}
