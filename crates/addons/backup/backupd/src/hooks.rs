//! Runs the executables that root has installed, through [`backup_helper::hooks`].
//!
//! A thaw must run even if the daemon dies. It is therefore noted in the state directory before the freeze starts,
//! and the daemon runs the thaws that it finds there when it starts.

use crate::helper::{self, Call};
use crate::{Error, Options, Result};
use backup_helper::Request;
pub use backup_helper::hooks::Invocation;
use backup_helper::hooks::{Failure, KILL_TIMEOUT};
use errors::ErrorCode;
use schema::rows::Hooks;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

const THAW_PREFIX: &str = "thaw-";
/// The time that the helper gets for starting and killing a hook on a busy host.
const HELPER_MARGIN: Duration = Duration::from_secs(15);

/// Fails unless the hook `name` is safe to run.
pub async fn check(options: &Options, name: &str) -> Result<()> {
    outcome(options, name, helper::ask(options, Request::CheckHook { name: name.into() }).await)
}

/// Converts the helper's reply about the hook `name`.
fn outcome(options: &Options, name: &str, reply: io::Result<Option<Failure>>) -> Result<()> {
    let failed =
        |cause: String| Error::new(ErrorCode::HOOK_FAILED, format!("the hook {name} failed")).cause(cause);
    match reply {
        Ok(None) => Ok(()),
        Ok(Some(Failure::Unusable(cause))) => {
            let path = options.hooks_dir.join(name);
            Err(Error::new(ErrorCode::UNUSABLE_HOOK, format!("cannot run the hook {name}"))
                .cause(cause)
                .fix(format!("on every host: install -o root -m 755 FILE {}", path.display())))
        }
        Ok(Some(Failure::Failed(cause))) => {
            Err(failed(cause).fix("run the hook by hand on the host that `blockctl job show` names"))
        }
        Err(error) => Err(failed(error.to_string()).temporary()),
    }
}

/// A running hook. Dropping it kills the hook, so that a freeze cannot take effect after its thaw.
struct Running(Call);

impl Drop for Running {
    fn drop(&mut self) {
        self.0.cancel(5 * KILL_TIMEOUT);
    }
}

/// Returns how long the helper may take for a hook. It enforces the hook's own limit, unless it hangs itself.
fn patience(hook: &Invocation) -> Duration {
    Duration::from_millis(hook.timeout_ms).saturating_add(HELPER_MARGIN)
}

fn silence() -> io::Error {
    io::Error::other("the backup helper does not respond")
}

/// Runs a hook to its end.
pub async fn run(options: &Options, hook: &Invocation) -> Result<()> {
    let reply = async {
        let running = Running(Call::start(options, Request::RunHook(hook.clone()))?);
        Ok(tokio::time::timeout(patience(hook), running.0.reply()).await.map_err(|_| silence())??.0)
    };
    outcome(options, &hook.name, reply.await)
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
        // If the helper has died, the destructor tries again with its successor.
        if !result.as_ref().is_err_and(Error::is_temporary) {
            self.hook = None;
        }
        result
    }
}

impl Drop for PendingThaw<'_> {
    fn drop(&mut self) {
        let run_blocking = |hook: &Invocation| {
            let call = Call::start(self.options, Request::RunHook(hook.clone()));
            outcome(
                self.options,
                &hook.name,
                call.and_then(|call| call.reply_within(patience(hook)).ok_or_else(silence)?),
            )
        };
        if let Some(Err(error)) = self.hook.as_ref().map(run_blocking) {
            tracing::error!(%error, "an application may still be frozen");
            // The hook has not run. systemd restarts the helper together with this daemon, which then finds the note.
            if error.is_temporary() && backup_helper::is_configured() {
                os::logging::flush();
                std::process::exit(1);
            }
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
    for name in hooks.freeze.iter().chain(&hooks.thaw) {
        check(options, name).await?;
    }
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
    use std::process::Command;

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
