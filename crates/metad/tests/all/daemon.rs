//! Tests of the metad process: systemd notifications, logging, signals and command-line output.

#![allow(clippy::unwrap_used, reason = "a panic is how a test fails")]

use rustix::process::{Pid, Signal, kill_process};
use std::fs::File;
use std::io::Write;
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::os::fd::OwnedFd;
use std::os::unix::net::{UnixDatagram, UnixStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

mod hostile;

const METAD: &str = env!("CARGO_BIN_EXE_metad");

struct Daemon {
    child: Child,
    log: PathBuf,
    notify: UnixDatagram,
}

impl Daemon {
    /// Starts metad in `dir` with its log in a file, and waits for its readiness notification.
    fn start(dir: &Path, config: &str, args: &[&str], log_max: u64) -> Daemon {
        Daemon::start_with(dir, config, args, &[("BLOCKD_LOG_MAX", &log_max.to_string())])
    }

    fn start_with(dir: &Path, config: &str, args: &[&str], variables: &[(&str, &str)]) -> Daemon {
        let file = File::options().create(true).append(true).open(dir.join("log")).unwrap();
        Daemon::start_logging_to(file.into(), dir, config, args, variables)
    }

    fn start_logging_to(
        file: OwnedFd,
        dir: &Path,
        config: &str,
        args: &[&str],
        variables: &[(&str, &str)],
    ) -> Daemon {
        let path = dir.join("metad.toml");
        std::fs::write(&path, config).unwrap();
        let log = dir.join("log");
        let socket = dir.join("notify");
        let notify = UnixDatagram::bind(&socket).unwrap();
        notify.set_read_timeout(Some(Duration::from_secs(20))).unwrap();
        let child = Command::new(METAD)
            .arg("--config")
            .arg(&path)
            .args(args)
            .env("NOTIFY_SOCKET", &socket)
            .envs(variables.iter().copied())
            .stdin(Stdio::null())
            .stdout(file.try_clone().unwrap())
            .stderr(file)
            .spawn()
            .unwrap();
        let daemon = Daemon { child, log, notify };
        assert_eq!(daemon.notification(), "READY=1\n");
        daemon
    }

    fn notification(&self) -> String {
        let mut bytes = [0; 64];
        let n = self.notify.recv(&mut bytes).unwrap();
        String::from_utf8_lossy(&bytes[..n]).into_owned()
    }

    fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.child), signal).unwrap();
    }

    fn log(&self) -> String {
        std::fs::read_to_string(&self.log).unwrap()
    }

    fn wait_for_log(&self, text: &str) {
        let started = Instant::now();
        while !self.log().contains(text) {
            assert!(started.elapsed() < Duration::from_secs(10), "no {text:?} in\n{}", self.log());
            std::thread::sleep(Duration::from_millis(20));
        }
    }
}

impl Drop for Daemon {
    fn drop(&mut self) {
        // The process may already have exited.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

fn config(log: &str) -> String {
    format!("admin_socket = \"sock\"\nstate_dir = \"state\"\naddress = \"127.0.0.1:0\"\nlog = \"{log}\"\n")
}

#[test]
fn sighup_reloads_the_configuration_without_exiting() {
    let dir = tempfile::tempdir().unwrap();
    let mut metad =
        Daemon::start(dir.path(), &config("info,openraft=warn"), &["--log-format", "json"], 1 << 20);
    std::fs::write(dir.path().join("metad.toml"), config("debug,openraft=error")).unwrap();
    metad.signal(Signal::HUP);
    metad.wait_for_log("configuration reloaded");
    let log = metad.log();
    let line: serde_json::Value = serde_json::from_str(log.lines().next().unwrap()).unwrap();
    assert_eq!((line["msg"].as_str(), line["level"].as_str()), (Some("metad starting"), Some("info")));
    std::fs::write(dir.path().join("metad.toml"), "nonsense = 1").unwrap();
    metad.signal(Signal::HUP);
    metad.wait_for_log("cannot reload the configuration");
    assert!(metad.child.try_wait().unwrap().is_none(), "metad keeps running");
    metad.signal(Signal::TERM);
    assert_eq!(metad.notification(), "STOPPING=1\n");
    assert!(metad.child.wait().unwrap().success());
}

#[test]
fn recorded_ports_that_another_program_has_taken_are_replaced() {
    let dir = tempfile::tempdir().unwrap();
    let config = config("info") + "metrics_address = '127.0.0.1:0'";
    drop(Daemon::start(dir.path(), &config, &[], 1 << 20));
    std::fs::remove_file(dir.path().join("notify")).unwrap();
    let files = ["metrics.addr", "web.addr"].map(|name| dir.path().join("state").join(name));
    let taken = files.each_ref().map(|file| {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        std::fs::write(file, listener.local_addr().unwrap().to_string()).unwrap();
        listener
    });

    let _metad = Daemon::start(dir.path(), &config, &[], 1 << 20);
    for (file, taken) in files.iter().zip(&taken) {
        let address: SocketAddr = std::fs::read_to_string(file).unwrap().trim().parse().unwrap();
        assert_ne!(address, taken.local_addr().unwrap());
        TcpStream::connect(address).unwrap();
    }
}

#[test]
fn the_watchdog_is_fed_repeatedly() {
    let dir = tempfile::tempdir().unwrap();
    let metad = Daemon::start_with(dir.path(), &config("warn"), &[], &[("WATCHDOG_USEC", "200000")]);
    assert_eq!([metad.notification(), metad.notification()], ["WATCHDOG=1\n"; 2]);
}

#[test]
fn a_log_that_accepts_nothing_does_not_block_the_daemon() {
    let dir = tempfile::tempdir().unwrap();
    let (mut journal, _unread) = UnixStream::pair().unwrap();
    journal.set_nonblocking(true).unwrap();
    while journal.write_all(b"x").is_ok() {}
    journal.set_nonblocking(false).unwrap();
    // metad logs a line before each of its notifications.
    let mut metad = Daemon::start_logging_to(journal.into(), dir.path(), &config("info"), &[], &[]);
    metad.signal(Signal::TERM);
    assert_eq!(metad.notification(), "STOPPING=1\n");
    assert!(metad.child.wait().unwrap().success());
}

#[test]
fn log_file_is_rotated_at_its_size_limit() {
    const MAX: u64 = 2000;
    let dir = tempfile::tempdir().unwrap();
    let metad = Daemon::start(dir.path(), &config("info,openraft=warn"), &[], MAX);
    let old = dir.path().join("log.old");
    let started = Instant::now();
    while !old.exists() {
        assert!(started.elapsed() < Duration::from_secs(60), "{}", metad.log());
        metad.signal(Signal::HUP);
        std::thread::sleep(Duration::from_millis(20));
    }
    assert!(std::fs::metadata(&old).unwrap().len() < MAX + 500);
    metad.signal(Signal::HUP);
    metad.wait_for_log("configuration reloaded");
    assert!(metad.log().starts_with("ts="), "the new file starts with a complete logfmt line");
}

#[test]
fn version_lists_levels_and_errors_have_no_backtrace() {
    let output = Command::new(METAD).arg("--version").output().unwrap();
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    assert!(text.contains(&format!("feature levels: {}", proto::compat::SUPPORTED)), "{text}");
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("metad.toml");
    std::fs::write(&path, "id = 1\nadress = 'x'").unwrap();
    let refused = Command::new(METAD).arg("--config").arg(&path).env("RUST_BACKTRACE", "1").output().unwrap();
    let output = String::from_utf8_lossy(&refused.stderr).into_owned();
    assert_eq!(refused.status.code(), Some(1));
    let path = path.display();
    assert_eq!(
        output,
        format!(
            "error: cannot load the configuration\ncause: {path}: unknown key \"adress\"; did you mean \"address\"?\n"
        )
    );
}
