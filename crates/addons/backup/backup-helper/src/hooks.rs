//! Runs the executables that root has installed in the hooks directory.
//!
//! A request gives only a name. The file and its directory must belong to root, or to the user of this process, and must not be
//! writable by other users.

use os::channel::Channel;
use proto::text::format_duration;
use rustix::process::{Pid, Signal, geteuid, kill_process_group};
use serde::{Deserialize, Serialize};
use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::os::unix::fs::MetadataExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// How long a killed hook may take to end. A process that is blocked on a frozen file system does not die.
pub const KILL_TIMEOUT: Duration = Duration::from_secs(1);
/// How much of the end of a failed hook's output is reported, in bytes.
const OUTPUT_BYTES: u64 = 400;
const PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// One run of a hook.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Invocation {
    /// The name of the file.
    pub name: String,
    /// A phase and names of volumes.
    pub arguments: Vec<String>,
    /// Some of `BLOCKD_URI`, `BLOCKD_SOURCE_VOLUME` and `BLOCKD_BACKUP`, with their values.
    pub environment: Vec<(String, String)>,
    /// The time after which the hook is killed.
    pub timeout_ms: u64,
}

/// Why a hook has not succeeded. Each variant has the cause.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Failure {
    /// The file is missing, or is not safe to run.
    Unusable(String),
    /// The hook has not been started, has failed, or has been killed.
    Failed(String),
}

/// Returns the path of the hook `name`, if it is safe to run.
pub(crate) fn locate(dir: &Path, name: &str) -> Result<PathBuf, Failure> {
    if !protection_rules::backups::is_valid_name(name) {
        return Err(Failure::Unusable("the name is not that of a file in the hooks directory".into()));
    }
    let unreadable = |path: &Path, error| Failure::Unusable(format!("{}: {error}", path.display()));
    let path = dir.join(name);
    let target = path.canonicalize().map_err(|error| unreadable(&path, error))?;
    for part in [dir, target.parent().unwrap_or(dir), &target] {
        let metadata = part.metadata().map_err(|error| unreadable(part, error))?;
        let part = part.display();
        if ![0, geteuid().as_raw()].contains(&metadata.uid()) {
            return Err(Failure::Unusable(format!("{part} does not belong to root")));
        } else if metadata.mode() & 0o022 != 0 {
            return Err(Failure::Unusable(format!("users other than its owner can write to {part}")));
        } else if metadata.mode() & 0o100 == 0 {
            return Err(Failure::Unusable(format!("{part} is not executable")));
        }
    }
    Ok(path)
}

/// Returns whether a script can use the text without quotes: it is no option, no command and no path out of a directory.
fn is_plain(text: &str) -> bool {
    text.starts_with(|c: char| c.is_ascii_alphanumeric() || c == '_')
        && text.bytes().all(|c| c.is_ascii_alphanumeric() || b"_-./@:+%?=".contains(&c))
        && text.split('/').all(|part| part != "..")
}

/// Refuses what could make a hook do something else, such as the variable `LD_PRELOAD` or an argument with a semicolon.
fn check_inputs(hook: &Invocation) -> Result<(), Failure> {
    let is_known = |(name, value): &(String, String)| match name.as_str() {
        "BLOCKD_URI" => value.starts_with("nbd+unix:///") && is_plain(value),
        "BLOCKD_SOURCE_VOLUME" | "BLOCKD_BACKUP" => is_plain(value),
        _ => false,
    };
    if hook.arguments.iter().all(|argument| is_plain(argument)) && hook.environment.iter().all(is_known) {
        return Ok(());
    }
    Err(Failure::Failed("it was not started, because an argument or a variable is not a plain name".into()))
}

/// Runs a hook to its end, or kills it with its children when its time is up or `caller` ends its messages.
///
/// The children of a hook that exits by itself stay. A freeze may thus leave a process that holds a lock until the thaw.
pub(crate) fn run(dir: &Path, hook: &Invocation, caller: &Channel) -> Result<(), Failure> {
    let path = locate(dir, &hook.name)?;
    check_inputs(hook)?;
    let (mut child, output) =
        spawn(&path, hook).map_err(|error| Failure::Failed(format!("it cannot be started: {error}")))?;

    let started = Instant::now();
    let timeout = Duration::from_millis(hook.timeout_ms);
    let problem = loop {
        match child.try_wait() {
            Ok(Some(status)) if status.success() => return Ok(()),
            Ok(Some(status)) => break format!("it ended with {status}"),
            Err(error) => break error.to_string(),
            Ok(None) if started.elapsed() >= timeout || caller.wait(POLL_INTERVAL) => {
                kill(child);
                break format!("it was killed after {}", format_duration(started.elapsed().min(timeout)));
            }
            Ok(None) => {}
        }
    };

    let tail = tail_of(output);
    Err(Failure::Failed(if tail.is_empty() {
        problem
    } else {
        format!("{problem}; its output ends with: {tail}")
    }))
}

fn spawn(path: &Path, hook: &Invocation) -> io::Result<(Child, File)> {
    let output = tempfile::tempfile()?;
    let mut command = Command::new(std::path::absolute(path)?);
    command.args(&hook.arguments).env_clear().env("PATH", PATH).envs(hook.environment.iter().cloned());
    command.current_dir("/").process_group(0).stdin(Stdio::null());
    Ok((command.stdout(output.try_clone()?).stderr(output.try_clone()?).spawn()?, output))
}

fn kill(mut child: Child) {
    let _ = kill_process_group(Pid::from_child(&child), Signal::KILL);
    let killed = Instant::now();
    while matches!(child.try_wait(), Ok(None)) && killed.elapsed() < KILL_TIMEOUT {
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Returns the end of the output as one line.
fn tail_of(mut output: File) -> String {
    let mut tail = Vec::new();
    let start = output.metadata().map_or(0, |metadata| metadata.len().saturating_sub(OUTPUT_BYTES));
    let _ = output.seek(SeekFrom::Start(start));
    let _ = output.take(OUTPUT_BYTES).read_to_end(&mut tail);
    Vec::from_iter(String::from_utf8_lossy(&tail).split_whitespace()).join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hook_gets_only_plain_names_and_its_own_variables() {
        let passes = |argument: &str, name: &str, value: &str| {
            let environment = vec![(name.into(), value.into())];
            let hook =
                Invocation { name: "h".into(), arguments: vec![argument.into()], environment, timeout_ms: 1 };
            check_inputs(&hook).is_ok()
        };
        assert!(passes("lab/db-1.a_b", "BLOCKD_URI", "nbd+unix:///lab%2Fdb?socket=/run/blockd/nbd.sock"));
        for argument in ["", "-rf", "/etc", "a b", "a;id", "$(id)", "a/../../etc", "a\n"] {
            assert!(!passes(argument, "BLOCKD_BACKUP", "1"), "{argument:?}");
        }
        assert!(!passes("db", "LD_PRELOAD", "x.so") && !passes("db", "BLOCKD_URI", "file:///etc/shadow"));
    }
}
