//! Runs the executables that root has installed in the hooks directory.
//!
//! A policy gives only a name. The file and its directory must belong to root, or to the user
//! of the daemon, and must not be writable by other users.
//!
//! A thaw must run even if the daemon dies. It is therefore noted in the state directory before the freeze starts,
//! and the daemon runs the thaws that it finds there when it starts.

use crate::{Error, Options, Result};
use errors::ErrorCode;
use proto::text::format_duration;
use rustix::process::{Pid, Signal, geteuid, kill_process_group};
use schema::rows::Hooks;
use serde::{Deserialize, Serialize};
use std::fs::File;
use std::io::{Read, Seek, SeekFrom};
use std::os::unix::fs::MetadataExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// How much of the end of a failed hook's output is reported, in bytes.
const OUTPUT_BYTES: u64 = 400;
const THAW_PREFIX: &str = "thaw-";
const PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// One run of a hook.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Invocation {
    pub name: String,
    pub arguments: Vec<String>,
    pub environment: Vec<(String, String)>,
    pub timeout_ms: u64,
}

/// Returns the path of the hook `name`, if it is safe to run.
pub fn locate(options: &Options, name: &str) -> Result<PathBuf> {
    let dir = &options.hooks_dir;
    let path = options.hooks_dir.join(name);
    let refuse = |cause: String| {
        Error::new(ErrorCode::UNUSABLE_HOOK, format!("cannot run the hook {name}"))
            .cause(cause)
            .fix(format!("on every host: install -o root -m 755 FILE {}", path.display()))
    };
    if !protection_rules::backups::is_valid_name(name) {
        return Err(refuse("the name is not that of a file in the hooks directory".into()));
    }
    let target = path.canonicalize().map_err(|error| refuse(format!("{}: {error}", path.display())))?;
    for part in [dir.as_path(), target.parent().unwrap_or(dir), &target] {
        let metadata = part.metadata().map_err(|error| refuse(format!("{}: {error}", part.display())))?;
        if ![0, geteuid().as_raw()].contains(&metadata.uid()) {
            return Err(refuse(format!("{} does not belong to root", part.display())));
        } else if metadata.mode() & 0o022 != 0 {
            return Err(refuse(format!("users other than its owner can write to {}", part.display())));
        } else if metadata.mode() & 0o100 == 0 {
            return Err(refuse(format!("{} is not executable", part.display())));
        }
    }
    Ok(path)
}

/// A running hook. Dropping it kills the hook with its children, unless it has exited by itself. A freeze may thus
/// leave a process behind that holds a lock until the thaw.
struct Process {
    child: Child,
    output: File,
    name: String,
    timeout: Duration,
    started: Instant,
}

impl Drop for Process {
    fn drop(&mut self) {
        if matches!(self.child.try_wait(), Ok(None)) {
            let _ = kill_process_group(Pid::from_child(&self.child), Signal::KILL);
            // A process that is blocked on a frozen file system does not die, so the wait is limited.
            let killed = Instant::now();
            while matches!(self.child.try_wait(), Ok(None)) && killed.elapsed() < Duration::from_secs(1) {
                std::thread::sleep(POLL_INTERVAL);
            }
        }
    }
}

impl Process {
    fn spawn(options: &Options, hook: &Invocation) -> Result<Process> {
        let path = locate(options, &hook.name)?;
        let spawn = || {
            let output = tempfile::tempfile_in(&options.state_dir)?;
            let mut command = Command::new(std::path::absolute(&path)?);
            command
                .args(&hook.arguments)
                .env_clear()
                .env("PATH", PATH)
                .envs(hook.environment.iter().cloned());
            command.current_dir("/").process_group(0).stdin(Stdio::null());
            std::io::Result::Ok((
                command.stdout(output.try_clone()?).stderr(output.try_clone()?).spawn()?,
                output,
            ))
        };
        let (child, output) =
            spawn().map_err(|error| failed(&hook.name, format!("it cannot be started: {error}")))?;
        let timeout = Duration::from_millis(hook.timeout_ms);
        Ok(Process { child, output, name: hook.name.clone(), timeout, started: Instant::now() })
    }

    /// Returns the result once the hook has exited or has run out of time.
    fn poll(&mut self) -> Option<Result<()>> {
        let problem = match self.child.try_wait() {
            Ok(Some(status)) if status.success() => return Some(Ok(())),
            Ok(Some(status)) => format!("it ended with {status}"),
            Ok(None) if self.started.elapsed() < self.timeout => return None,
            Ok(None) => format!("it was killed after {}", format_duration(self.timeout)),
            Err(error) => error.to_string(),
        };
        let mut tail = Vec::new();
        let start = self.output.metadata().map_or(0, |metadata| metadata.len().saturating_sub(OUTPUT_BYTES));
        let _ = self.output.seek(SeekFrom::Start(start));
        let _ = (&self.output).take(OUTPUT_BYTES).read_to_end(&mut tail);
        let tail =
            Vec::from_iter(String::from_utf8_lossy(&tail).split_whitespace().map(String::from)).join(" ");
        let cause =
            if tail.is_empty() { problem } else { format!("{problem}; its output ends with: {tail}") };
        Some(Err(failed(&self.name, cause)))
    }
}

fn failed(name: &str, cause: String) -> Error {
    Error::new(ErrorCode::HOOK_FAILED, format!("the hook {name} failed"))
        .cause(cause)
        .fix("run the hook by hand on the host that `blockctl job show` names")
}

/// Runs a hook to its end.
pub async fn run(options: &Options, hook: &Invocation) -> Result<()> {
    let mut process = Process::spawn(options, hook)?;
    loop {
        if let Some(result) = process.poll() {
            return result;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// A thaw that is owed. If this is dropped, as when the task is cancelled, the thaw runs then.
struct PendingThaw<'a> {
    options: &'a Options,
    hook: Option<Invocation>,
    note: PathBuf,
}

impl PendingThaw<'_> {
    async fn run(mut self) -> Result<()> {
        let Some(hook) = &self.hook else { return Ok(()) };
        let result = run(self.options, hook).await;
        self.hook = None;
        result
    }
}

impl Drop for PendingThaw<'_> {
    fn drop(&mut self) {
        let run_blocking = |hook: &Invocation| {
            let mut process = Process::spawn(self.options, hook)?;
            loop {
                if let Some(result) = process.poll() {
                    return result;
                }
                std::thread::sleep(POLL_INTERVAL);
            }
        };
        if let Some(Err(error)) = self.hook.as_ref().map(run_blocking) {
            tracing::error!(%error, "an application may still be frozen");
        }
        let _ = std::fs::remove_file(&self.note);
    }
}

/// Runs `work` between the freeze and the thaw. Both hooks get their phase and the volumes as arguments. `tag`
/// identifies the task.
pub async fn while_frozen<T>(
    options: &Options,
    hooks: &Hooks,
    (tag, volumes): (&str, &[String]),
    work: impl Future<Output = Result<T>>,
) -> Result<T> {
    let invocation = |name: &String, phase: &str| Invocation {
        name: name.clone(),
        arguments: [phase.to_owned()].into_iter().chain(volumes.iter().cloned()).collect(),
        environment: Vec::new(),
        timeout_ms: hooks.timeout_ms,
    };
    // Nothing is frozen unless the thaw can run.
    hooks.freeze.iter().chain(&hooks.thaw).try_for_each(|name| locate(options, name).map(drop))?;
    let hook = hooks.thaw.as_ref().map(|name| invocation(name, "thaw"));
    let note = format!("{THAW_PREFIX}{tag}");
    if let Some(hook) = &hook {
        let json = serde_json::to_vec(hook).expect("the invocation serializes");
        os::files::replace(&options.state_dir, &note, json)
            .map_err(|error| Error::io(options.state_dir.display(), &error))?;
    }
    let thaw = PendingThaw { options, hook, note: options.state_dir.join(note) };
    let result = async {
        if let Some(name) = &hooks.freeze {
            run(options, &invocation(name, "freeze")).await?;
        }
        work.await
    };
    match (result.await, thaw.run().await) {
        (result, Ok(())) => result,
        (result, Err(error)) => {
            let error = result.err().into_iter().fold(error, |error, first| error.cause(first.to_string()));
            Err(error.cause("the application may still be frozen"))
        }
    }
}

/// Runs the thaws that an earlier process has left.
pub async fn thaw_leftovers(options: &Options) {
    let read = |path: &Path| serde_json::from_slice::<Invocation>(&std::fs::read(path).ok()?).ok();
    let entries = std::fs::read_dir(&options.state_dir).into_iter().flatten().flatten();
    for entry in entries.filter(|entry| entry.file_name().to_string_lossy().starts_with(THAW_PREFIX)) {
        tracing::warn!(note = %entry.path().display(), "running the thaw hook of an interrupted backup");
        let thaw = PendingThaw { options, hook: read(&entry.path()), note: entry.path() };
        if let Err(error) = thaw.run().await {
            tracing::error!(%error, "an application may still be frozen");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt;

    fn install(dir: &Path, name: &str, script: &str, mode: u32) {
        // A shell writes the file, because a descriptor that another thread's child inherits would make it busy.
        let text = format!("#!/bin/sh\n{script}\n");
        Command::new("sh")
            .args(["-c", "printf %s \"$0\" > \"$1\"", &text])
            .arg(dir.join(name))
            .status()
            .unwrap();
        std::fs::set_permissions(dir.join(name), std::fs::Permissions::from_mode(mode)).unwrap();
    }

    #[tokio::test]
    async fn the_thaw_runs_however_the_freeze_ends() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::set_permissions(dir.path(), std::fs::Permissions::from_mode(0o700)).unwrap();
        let path = dir.path().to_owned();
        let log = dir.path().join("log");
        let options = Options {
            metad_socket: Vec::new(),
            blockd_socket: PathBuf::new(),
            socket: PathBuf::new(),
            state_dir: path.clone(),
            hooks_dir: path.clone(),
            proxmox_helper: PathBuf::new(),
            max_tasks: 1,
        };
        install(&path, "log.sh", &format!("echo \"$@\" >> {}", log.display()), 0o755);
        install(&path, "fail", "echo no database; exit 3", 0o755);
        install(&path, "shared", "true", 0o775);
        let volumes = ["a".to_owned(), "b".to_owned()];
        let hooks = |freeze: &str| Hooks {
            freeze: Some(freeze.into()),
            thaw: Some("log.sh".into()),
            timeout_ms: 60_000,
        };
        let frozen =
            async |freeze| while_frozen(&options, &hooks(freeze), ("t", &volumes), async { Ok(()) }).await;
        let take_log = || std::fs::read_to_string(&log).inspect(|_| std::fs::remove_file(&log).unwrap()).ok();

        frozen("log.sh").await.unwrap();
        assert_eq!(take_log().unwrap(), "freeze a b\nthaw a b\n");
        assert!(frozen("fail").await.unwrap_err().to_string().ends_with("no database"));
        assert_eq!(take_log().unwrap(), "thaw a b\n");
        for name in ["shared", "missing", "../log.sh"] {
            assert_eq!(frozen(name).await.unwrap_err().failure().code, ErrorCode::UNUSABLE_HOOK);
            assert_eq!(take_log(), None);
        }

        // A cancellation drops the future, and a crash does not.
        for crashes in [false, true] {
            let hooks = hooks("log.sh");
            let (reached, is_frozen) = tokio::sync::oneshot::channel();
            let work =
                async { reached.send(()).map(|()| std::future::pending::<Result<()>>()).unwrap().await };
            let mut task = Box::pin(while_frozen(&options, &hooks, ("t", &volumes), work));
            tokio::select! { _ = &mut task => unreachable!(), _ = is_frozen => {} }
            if crashes {
                std::mem::forget(task)
            } else {
                drop(task)
            }
            thaw_leftovers(&options).await;
            assert_eq!(take_log().unwrap(), "freeze a b\nthaw a b\n");
        }

        install(&path, "slow", "sleep 600", 0o755);
        let slow = Invocation { name: "slow".into(), arguments: vec![], environment: vec![], timeout_ms: 50 };
        assert!(run(&options, &slow).await.unwrap_err().to_string().contains("killed"));
    }
}
