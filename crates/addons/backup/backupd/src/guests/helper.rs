//! Runs the Perl program that uses the code of Proxmox VE. `crates/addons/proxmox/plugin/bin/guest` describes its arguments.

use crate::{Error, Options, Result};
use errors::ErrorCode;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use std::io;
use std::os::fd::OwnedFd;
use std::process::{Child, Command};
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::UnixStream;

const ANSWER_TIMEOUT: Duration = Duration::from_secs(45);

#[derive(Deserialize)]
struct Refusal {
    kind: RefusalKind,
    message: String,
    fix: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "snake_case")]
enum RefusalKind {
    InUse,
    Reused,
    Refused,
    Temporary,
}

impl Refusal {
    fn into_error(self) -> Error {
        let code = match self.kind {
            RefusalKind::InUse => ErrorCode::VOLUME_ATTACHED,
            RefusalKind::Reused => ErrorCode::GUEST_ID_REUSED,
            RefusalKind::Refused => ErrorCode::CONFIGURATION_NOT_RESTORED,
            RefusalKind::Temporary => return failed(self.message.lines().next().unwrap_or_default()),
        };
        Error::new(code, self.message).fix(self.fix)
    }
}

fn failed(cause: &str) -> Error {
    Error::new(ErrorCode::CONFIGURATION_NOT_RESTORED, "a request to Proxmox VE has failed")
        .cause(format!("{cause:.300}"))
        .fix("check `pvecm status` and `journalctl -u blockd-backup` on the guest's host")
        .temporary()
}

/// What happens to a helper that still runs when its handle is dropped.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum OnDrop {
    /// The step of a cancelled restore must not take effect after the step that undoes it.
    Kill,
    /// The end of its input makes it thaw its VM.
    Finish,
}

/// A running helper.
pub(super) struct Helper {
    child: Option<Child>,
    /// Its standard input and output.
    stream: BufReader<UnixStream>,
    on_drop: OnDrop,
}

impl Helper {
    pub fn start(options: &Options, arguments: &[&str], on_drop: OnDrop) -> Result<Helper> {
        let start = || -> io::Result<Helper> {
            let (ours, theirs) = std::os::unix::net::UnixStream::pair()?;
            ours.set_nonblocking(true)?;
            let stream = BufReader::new(UnixStream::from_std(ours)?);
            let theirs = OwnedFd::from(theirs);
            let mut command = Command::new(&options.proxmox_helper);
            let child = command.args(arguments).stdin(theirs.try_clone()?).stdout(theirs).spawn()?;
            Ok(Helper { child: Some(child), stream, on_drop })
        };
        start().map_err(|error| failed(&format!("{}: {error}", options.proxmox_helper.display())))
    }

    /// Sends `input` and its end, and returns the last answer.
    pub async fn finish<T: DeserializeOwned>(mut self, input: &str) -> Result<T> {
        let stream = self.stream.get_mut();
        // If the helper has already ended, its answer says why.
        let _ = tokio::time::timeout(ANSWER_TIMEOUT, stream.write_all(input.as_bytes())).await;
        let _ = stream.shutdown().await;
        self.answer().await
    }

    /// Waits for the next answer.
    pub async fn answer<T: DeserializeOwned>(&mut self) -> Result<T> {
        let mut line = String::new();
        let read = tokio::time::timeout(ANSWER_TIMEOUT, self.stream.read_line(&mut line)).await;
        if !matches!(read, Ok(Ok(1..))) {
            return Err(failed("the helper of the package blockd-pve has not answered"));
        }
        // The parser's error could quote a secret.
        let answer: std::result::Result<T, Refusal> = serde_json::from_str(&line).map_err(|_| {
            failed("the answer is unreadable; blockd and blockd-pve may differ in their versions")
        })?;
        answer.map_err(Refusal::into_error)
    }
}

impl Drop for Helper {
    fn drop(&mut self) {
        let Some(mut child) = self.child.take() else { return };
        if self.on_drop == OnDrop::Kill {
            let _ = child.kill();
        }
        // A process that waits for a hung /etc/pve does not end, so another thread reaps it.
        let _ = std::thread::Builder::new().name("reaper".into()).spawn(move || child.wait());
    }
}
