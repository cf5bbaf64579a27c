//! The configuration file, state directory and systemd service of each daemon on this host.

use errors::{ErrorCode, Failure, exit};
use os::files;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

type Result<T, E = Failure> = std::result::Result<T, E>;

/// How long systemctl may take. On a busy host, a restart can use systemd's own limit of 90 seconds twice.
const SYSTEMCTL_TIMEOUT: Duration = Duration::from_secs(300);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
const HEADER: &str =
    "# Created by blockctl. You may edit this file. The configuration reference lists all keys.\n";

/// The options that say how the daemons are installed.
#[derive(clap::Args, Debug)]
pub struct Installation {
    /// Do not use systemctl. You start and stop the daemons yourself, and the command says when.
    #[arg(long)]
    no_systemd: bool,
    /// Use etc, var and run in this directory, to try several hosts on one machine.
    #[arg(long, value_name = "DIR", default_value = "/")]
    root: PathBuf,
}

impl Installation {
    /// Returns this host's metad and blockd. Fails unless this user can configure and start them.
    pub fn daemons(&self) -> Result<[Daemon; 2]> {
        let root =
            std::path::absolute(&self.root).map_err(|error| Failure::io(self.root.display(), &error))?;
        let directory = root.join("etc/blockd");
        let existing = directory.ancestors().find(|path| path.exists()).unwrap_or(&root);
        rustix::fs::access(existing, rustix::fs::Access::WRITE_OK)
            .map_err(|error| Failure::io(existing.display(), &error.into()))?;
        if !self.no_systemd {
            systemctl(&["cat", "metad.service", "blockd.service"]).map_err(|cause| {
                Failure::new(ErrorCode::SERVICES_MISSING, "systemd cannot run the daemons on this host")
                    .cause(cause)
                    .fix("install the blockd package, or add --no-systemd and start the daemons yourself")
            })?;
        }
        let load = |name| {
            let path = directory.join(format!("{name}.toml"));
            let text = files::read_optional(&path).map_err(|error| Failure::io(path.display(), &error))?;
            Ok::<_, Failure>(Daemon { name, root: root.clone(), systemd: !self.no_systemd, path, text })
        };
        Ok([load("metad")?, load("blockd")?])
    }
}

/// One of the two daemons, whether it is configured or not.
pub struct Daemon {
    /// `metad` or `blockd`.
    pub name: &'static str,
    root: PathBuf,
    systemd: bool,
    /// The configuration file, and its contents if it exists.
    path: PathBuf,
    text: Option<String>,
}

impl Daemon {
    /// Returns whether the configuration file exists.
    pub fn is_configured(&self) -> bool {
        self.text.is_some()
    }

    /// Returns the value of a string key in the configuration file.
    pub fn setting(&self, key: &str) -> Option<String> {
        let table: toml::Table = toml::from_str(self.text.as_deref()?).ok()?;
        Some(table.get(key)?.as_str()?.to_owned())
    }

    /// Returns the keys that hold a path, with their defaults.
    fn default_paths(&self) -> Vec<(&'static str, PathBuf)> {
        let run = self.root.join("run").join(self.name);
        let mut paths = vec![
            ("state_dir", self.root.join("var/lib").join(self.name)),
            ("admin_socket", run.join("admin.sock")),
        ];
        paths.extend((self.name == "blockd").then(|| ("nbd_socket", run.join("nbd.sock"))));
        paths
    }

    fn path_of(&self, key: &str) -> PathBuf {
        let default =
            || self.default_paths().into_iter().find(|(known, _)| *known == key).map(|(_, path)| path);
        let configured = self.setting(key).map(|path| self.root.join("etc/blockd").join(path));
        configured.or_else(default).expect("the key has a default")
    }

    /// Returns the path of the state directory, which need not exist.
    pub fn state_dir(&self) -> PathBuf {
        self.path_of("state_dir")
    }

    /// Returns the path of metad's file of wrapping keys, which need not exist.
    pub fn key_file(&self) -> PathBuf {
        self.root.join("etc/blockd").join(self.setting("key_file").unwrap_or_else(|| "keys.toml".into()))
    }

    /// Returns the path of the daemon's local socket.
    pub fn admin_socket(&self) -> PathBuf {
        self.path_of("admin_socket")
    }

    /// Sets these keys in the configuration file, and keeps its other lines. Returns whether the file has changed.
    pub fn configure(&mut self, settings: &[(&str, String)]) -> Result<bool> {
        let mut settings = settings.to_vec();
        if self.root != Path::new("/") {
            let keys = self.default_paths().into_iter().map(|(key, _)| key);
            settings.extend(keys.map(|key| (key, self.path_of(key).display().to_string())));
        }
        settings.retain(|(key, value)| self.setting(key).as_ref() != Some(value));
        if settings.is_empty() {
            return Ok(false);
        }
        let text = with_settings(self.text.as_deref().unwrap_or(HEADER), &settings);
        let directory = self.root.join("etc/blockd");
        std::fs::create_dir_all(&directory)
            .and_then(|()| files::replace(&directory, &format!("{}.toml", self.name), &text))
            .map_err(|error| Failure::io(self.path.display(), &error))?;
        self.text = Some(text);
        Ok(true)
    }

    /// Returns the file in which blockd finds its join token. blockd deletes it once it has enrolled.
    pub fn token_file(&self) -> PathBuf {
        self.state_dir().join("join-token")
    }

    /// Writes the [token file](Daemon::token_file), which only blockd can read.
    pub fn write_token(&self, token: &str) -> Result<()> {
        let path = self.token_file();
        std::fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(self.state_dir())
            .and_then(|()| {
                files::replace_for_owner(&self.state_dir(), "join-token", format!("{token}\n").as_bytes())
            })
            .map_err(|error| Failure::io(path.display(), &error))
    }

    /// Returns whether a process holds the lock on the state directory.
    pub fn is_running(&self) -> bool {
        let lock = std::fs::File::open(self.state_dir().join("lock"));
        lock.is_ok_and(|lock| matches!(lock.try_lock(), Err(std::fs::TryLockError::WouldBlock)))
    }

    /// Enables and starts the service. If it is `reconfigured`, a running one is restarted.
    pub fn start(&self, reconfigured: bool) -> Result<()> {
        let Daemon { name, path, .. } = self;
        if !self.systemd {
            match (self.is_running(), reconfigured) {
                (true, false) => {}
                (true, true) => eprintln!("Restart {name} now, because {} has changed", path.display()),
                (false, _) => {
                    eprintln!("Start this now, and at every boot: {name} --config {}", path.display())
                }
            }
            return Ok(());
        }
        let unit = format!("{name}.service");
        // The links matter only at the next boot, and reloading all units is slow on a busy host.
        systemctl(&["enable", "--no-reload", &unit])
            .and_then(|()| systemctl(&[if reconfigured { "restart" } else { "start" }, &unit]))
            .map_err(|cause| self.failure(format!("{name} did not start")).cause(cause))
    }

    /// Returns an error that quotes the end of the daemon's log.
    pub fn failure(&self, message: String) -> Failure {
        let error = Failure::new(ErrorCode::SERVICE_FAILED, message);
        if !self.systemd {
            return error.fix(format!("start {} and check its log, then run the command again", self.name));
        }
        let mut journal = Command::new("journalctl");
        journal.args(["--unit", self.name, "--lines=12", "--output=cat", "--quiet", "--no-pager"]);
        let log = journal.output().map(|output| output.stdout).unwrap_or_default();
        let log = String::from_utf8_lossy(&log);
        let is_problem =
            |line: &&str| ["error", "cause", "fix", "warn"].iter().any(|word| line.contains(word));
        let mut problems: Vec<&str> = log.lines().rev().filter(is_problem).take(3).collect();
        problems.reverse();
        error
            .cause(problems.join("; "))
            .fix(format!("see journalctl -u {}, then run the command again", self.name))
    }

    /// Stops the service. Without systemd, fails if the daemon is running.
    pub fn stop(&self) -> Result<()> {
        let failed = || {
            Failure::new(ErrorCode::SERVICE_FAILED, format!("{} is still running", self.name))
                .with_exit(exit::STATE)
        };
        // The socket would start blockd again for the next NBD client.
        let arguments: &[&str] = if self.name == "blockd" {
            &["stop", "blockd.socket", "blockd.service"]
        } else {
            &["stop", "metad.service"]
        };
        if self.systemd {
            systemctl(arguments).map_err(|cause| failed().cause(cause))?;
        }
        if self.is_running() { Err(failed().fix("stop it, then run the command again")) } else { Ok(()) }
    }

    /// Deletes the configuration file, without which systemd does not start the service.
    pub fn unconfigure(&self) -> Result<()> {
        let removed = if self.is_configured() { std::fs::remove_file(&self.path) } else { Ok(()) };
        removed.map_err(|error| Failure::io(self.path.display(), &error))
    }
}

/// Replaces or appends one line per setting. The files have no tables, so a key may be anywhere.
fn with_settings(text: &str, settings: &[(&str, String)]) -> String {
    let mut lines: Vec<String> = text.lines().map(String::from).collect();
    for (key, value) in settings {
        let line = format!("{key} = {}", toml::Value::from(value.as_str()));
        match lines.iter_mut().find(|line| line.split('=').next().map(str::trim) == Some(key)) {
            Some(old) => *old = line,
            None => lines.push(line),
        }
    }
    lines.join("\n") + "\n"
}

/// Runs systemctl, and returns the reason if it fails.
fn systemctl(arguments: &[&str]) -> Result<(), String> {
    let failed = |cause: &dyn std::fmt::Display| format!("systemctl {}: {cause}", arguments.join(" "));
    let mut command = Command::new("systemctl");
    command.args(arguments).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::piped());
    let mut child = command.spawn().map_err(|error| failed(&error))?;
    let start = Instant::now();
    while child.try_wait().map_err(|error| failed(&error))?.is_none() {
        if start.elapsed() > SYSTEMCTL_TIMEOUT {
            let _ = child.kill().and_then(|()| child.wait());
            return Err(failed(&"timed out"));
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    let output = child.wait_with_output().map_err(|error| failed(&error))?;
    let message = String::from_utf8_lossy(&output.stderr);
    if output.status.success() { Ok(()) } else { Err(failed(&message.lines().next().unwrap_or("failed"))) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn other_keys_and_comments_are_kept() {
        let old = "# address = \"example\"\nmetrics_address = \"[::]:9100\"\naddress=\"a:1\"";
        assert_eq!(
            with_settings(old, &[("address", "b:2".into()), ("zone", "z".into())]),
            "# address = \"example\"\nmetrics_address = \"[::]:9100\"\naddress = \"b:2\"\nzone = \"z\"\n"
        );
    }
}
