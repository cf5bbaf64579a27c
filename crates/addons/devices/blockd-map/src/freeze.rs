//! Freezes the file systems on a device while metad takes a snapshot of its volume.
//!
//! A thread of the mapper asks the leader for orders, as `AwaitFreezeRequest` describes. A child process, the
//! *freezer*, does the work, because the kernel may block it. The kernel does not end a freeze when its
//! process dies, so each process covers for the other:
//!
//! | event | who thaws |
//! | --- | --- |
//! | metad or the mapper stops responding | the freezer, at its time limit |
//! | the mapper dies | the freezer, because its standard input ends |
//! | the freezer dies | the mapper, which finds the freezer's note |
//! | the freezer stops responding | the mapper, after killing it |
//! | both die | the next mapper, the mapping service or the command that unmaps, likewise |

use crate::published::Store;
use anyhow::{Context, Result};
use client::control::{Control, ControlError, Rpc};
use errors::ErrorCode;
use grpc::v1::{self, FreezeState};
use kernel_devices::directory::Directory;
use kernel_devices::freezer::{self, OWN_PROGRAM, command, mounted_device, thaw_leftovers};
use kernel_devices::launch::DEFAULT_SOCKET;
use kernel_devices::program::wait_until;
use kernel_devices::record::{Options, Phase, Record};
use std::io::Read;
use std::path::Path;
use std::process::{Child, Stdio};
use std::sync::mpsc;
use std::time::Duration;
use tokio::runtime::Runtime;

/// This allows for an attempt at a dead metad, and one that the leader holds back.
const CALL_TIMEOUT: Duration = Duration::from_secs(9);
const START_INTERVAL: Duration = Duration::from_millis(50);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// The pause after a refusal, which metad may write to its audit log.
const REFUSED_INTERVAL: Duration = Duration::from_secs(30);

/// Returns whether the freezer reports in time that the file systems are frozen.
fn await_frozen(freezer: &mut Child) -> bool {
    let Some(mut output) = freezer.stdout.take() else { return false };
    let (sender, report) = mpsc::channel();
    std::thread::spawn(move || sender.send(output.read_exact(&mut [0]).is_ok()));
    // The limit applies first to the writeback, and then to the freeze.
    report.recv_timeout(2 * freezer::LIMIT) == Ok(true)
}

/// Starts the thread, which runs until the process exits.
pub fn start(directory: &Directory, record: &Record) -> Result<()> {
    let mut options = record.options.clone();
    // A mapping that was made through a remote metad has recorded no socket.
    if options.metads.is_empty() && directory.admin_socket == Path::new(DEFAULT_SOCKET) {
        options.metads.push(client::discovery::LOCAL_SOCKET.into());
    }
    let has_metad = options.published.is_some() || !options.metads.is_empty();
    if options.read_only || directory.name.contains('@') || !has_metad {
        return Ok(());
    }
    let identity = v1::AwaitFreezeRequest {
        name: directory.name.clone(),
        volume_id: options.target.as_ref().and_then(|id| id.parse().ok()).unwrap_or(0),
        mapping: record.id,
        ..Default::default()
    };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let listener = Listener { directory: directory.clone(), options, identity, control: None, runtime };
    std::thread::spawn(move || listener.run());
    Ok(())
}

struct Listener {
    directory: Directory,
    options: Options,
    /// The fields that all requests share.
    identity: v1::AwaitFreezeRequest,
    /// Dropped after each error, because the credential may have been replaced.
    control: Option<Control>,
    runtime: Runtime,
}

impl Listener {
    fn run(mut self) {
        let mut is_failing = false;
        loop {
            let result = self.step();
            if let Err(error) = &result {
                if !is_failing {
                    tracing::warn!(error = format!("{error:#}"), "cannot freeze for snapshots; retrying");
                }
                let is_refused =
                    matches!(error.downcast_ref::<ControlError>(), Some(ControlError::Refused(_)));
                std::thread::sleep(if is_refused { REFUSED_INTERVAL } else { RETRY_INTERVAL });
            }
            is_failing = result.is_err();
        }
    }

    /// Waits briefly for an order, and carries it out.
    fn step(&mut self) -> Result<()> {
        thaw_leftovers(&self.directory, OWN_PROGRAM.as_ref())?;
        let phase = self.directory.load()?.map_or(Phase::Stopped, |record| record.phase);
        // Without a publication, metad cannot tell which of several devices has the volume.
        let is_listening = match phase {
            Phase::Connected => true,
            Phase::Starting | Phase::Reconnecting => self.options.published.is_some(),
            _ => false,
        };
        if !is_listening {
            std::thread::sleep(if phase == Phase::Starting { START_INTERVAL } else { RETRY_INTERVAL });
            return Ok(());
        }
        let round = self.report(0, FreezeState::Unspecified)?;
        if round != 0 {
            let has_held = self.freeze(round);
            thaw_leftovers(&self.directory, OWN_PROGRAM.as_ref())?;
            let outcome =
                if matches!(has_held, Ok(true)) { FreezeState::Thawed } else { FreezeState::Failed };
            self.report(round, outcome)?;
            has_held?;
        }
        Ok(())
    }

    /// Returns whether the file systems were frozen, and stayed so until the leader withdrew the order.
    fn freeze(&mut self, round: u64) -> Result<bool> {
        let Some(device) = mounted_device(&self.directory)? else { return Ok(false) };
        if self.report(round, FreezeState::Freezing)? != round {
            return Ok(false);
        }
        let mut child = command(OWN_PROGRAM.as_ref(), "--freeze", &self.directory, device)?
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .context("cannot run blockd-map")?;
        let is_frozen = await_frozen(&mut child);
        let mut order = Ok(round);
        while is_frozen
            && order.as_ref().is_ok_and(|order| *order == round)
            && matches!(child.try_wait(), Ok(None))
        {
            order = self.report(round, FreezeState::Frozen);
        }
        drop(child.stdin.take());
        if !wait_until(freezer::LIMIT, || !matches!(child.try_wait(), Ok(None))) {
            child.kill()?;
        }
        let status = child.wait()?;
        Ok(order? != round && status.success())
    }

    /// Sends a report, and returns the round for which the leader wants a freeze, or 0.
    fn report(&mut self, round: u64, state: FreezeState) -> Result<u64> {
        let control = match (self.control.take(), self.options.of_orchestrator()) {
            (Some(control), _) => control,
            (None, Some(published)) => Store(published.credential.clone()).metad(CALL_TIMEOUT)?.control,
            (None, None) => Control::new(self.options.metads.clone(), CALL_TIMEOUT)?,
        };
        let mut request = v1::AwaitFreezeRequest { round, state: state.into(), ..self.identity.clone() };
        let mut order = self.runtime.block_on(control.call(request.clone(), Rpc::await_freeze));
        // A device stays with its volume when that is renamed.
        if order.as_ref().is_err_and(|error| error.is(ErrorCode::NOT_FOUND)) {
            let all =
                self.runtime.block_on(control.call(v1::ListVolumesRequest {}, Rpc::list_volumes))?.volumes;
            if let Some(volume) = all.into_iter().find(|volume| volume.id == request.volume_id) {
                request.name.clone_from(&volume.name);
                self.identity.name = volume.name;
                order = self.runtime.block_on(control.call(request, Rpc::await_freeze));
            }
        }
        let order = order?;
        self.identity.volume_id = order.volume_id;
        self.control = Some(control);
        Ok(order.round)
    }
}
