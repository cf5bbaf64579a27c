//! Runs the Perl program that uses the code of Proxmox VE. `crates/addons/proxmox/plugin/bin/guest` describes its arguments.

use crate::helper::Call;
use crate::{Error, Options, Result};
use backup_helper::Request;
use backup_helper::proxmox::Action;
use errors::ErrorCode;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use std::io;
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::UnixStream;

const ANSWER_TIMEOUT: Duration = Duration::from_secs(45);
/// How long a cancellation waits for the confirmation that the program has been killed.
const KILL_TIMEOUT: Duration = Duration::from_secs(5);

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
        .fix("check `pvecm status` and `journalctl -u 'blockd-backup*'` on the guest's host")
        .temporary()
}

/// A running helper. Dropping it kills the program, unless that [has a VM to thaw](Action::thaws).
pub(super) struct Helper {
    /// Its standard input and output.
    stream: BufReader<UnixStream>,
    _running: Running,
}

struct Running {
    call: Call,
    action: Action,
}

impl Helper {
    pub async fn start(options: &Options, action: Action) -> Result<Helper> {
        let start = async {
            let running = Running { call: Call::start(options, Request::RunProxmox(action))?, action };
            let ((), socket) = tokio::time::timeout(ANSWER_TIMEOUT, running.call.reply()).await??;
            let stream = std::os::unix::net::UnixStream::from(socket.ok_or(io::ErrorKind::NotConnected)?);
            stream.set_nonblocking(true)?;
            io::Result::Ok(Helper {
                stream: BufReader::new(UnixStream::from_std(stream)?),
                _running: running,
            })
        };
        start.await.map_err(|error| failed(&format!("{}: {error}", options.proxmox_helper.display())))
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

impl Drop for Running {
    fn drop(&mut self) {
        if !self.action.thaws() {
            self.call.cancel(KILL_TIMEOUT);
        }
    }
}
