//! The main thread of `blockd-map`. It decides when the mapping ends, and is never blocked by the device.

use crate::blockd::{Blockd, Connector};
use crate::context::Context;
use crate::published;
use crate::supervisor::Supervisor;
use anyhow::{Context as _, Result};
use kernel_devices::directory::{Directory, name_of_instance};
use kernel_devices::host_is_shutting_down;
use kernel_devices::record::{Device, Method, Phase, Record};
use kernel_devices::usage::{self, Obstacle};
use kernel_devices::{launch, program};
use std::path::Path;
use std::pin::pin;
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::net::unix::pipe;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::{oneshot, watch};

/// How long a removal may wait for requests in flight before they are made to fail.
const ABORT_AFTER: Duration = Duration::from_secs(1);
const FLUSH_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a device's users may take to let go of it when the host shuts down.
const SHUTDOWN_GRACE: Duration = Duration::from_secs(30);

/// Runs the mapper of `name`, which is `VOLUME` or `VOLUME@SNAPSHOT`, until the mapping ends or SIGTERM arrives.
/// As in the name of the systemd unit, a colon may stand for the slash after a project.
///
/// # Errors
/// Fails if the name is invalid, or if the mapping's files are inaccessible.
pub fn run(admin_socket: &Path, name: &str) -> Result<()> {
    let directory = Directory::new(&std::path::absolute(admin_socket)?, &name_of_instance(name))
        .context("invalid volume name")?;
    if let Err(error) = os::priority::become_io_flusher() {
        tracing::warn!(%error, "not marked as a block device server, which may stall it when memory is short");
    }
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(serve(&directory)).with_context(|| format!("cannot serve {}", directory.path.display()))
}

/// Returns the mapping to continue or to begin, or `None` if there is nothing to do.
fn initial_record(directory: &Directory) -> Result<Option<Record>> {
    let previous = match directory.load()? {
        Some(record) if record.phase != Phase::Stopped || directory.unmap_requested() => {
            return Ok(Some(record));
        }
        previous => previous.map(|record| record.options),
    };
    directory.clear()?;
    let Some(options) = launch::persistent_options(directory)?.or(previous) else { return Ok(None) };
    let record = Record::new(options, true)?;
    directory.save(&record)?;
    Ok(Some(record))
}

async fn serve(directory: &Directory) -> Result<()> {
    let mut terminate = signal(SignalKind::terminate())?;
    let alive = directory.become_mapper()?;
    let record = if alive.is_some() { initial_record(directory)? } else { None };
    // Mounts wait for the device itself. Waiting for it here would delay the boot of a host without quorum.
    os::notify_ready();
    let Some(record) = record else {
        tracing::info!(
            "nothing to do: the volume has a mapper already, or `blockctl volume attach --device` has not asked for one"
        );
        return Ok(());
    };
    // Opened for writing too, the FIFO does not report an end when a command closes it.
    let wake = pipe::OpenOptions::new().read_write(true).open_receiver(directory.create_fifo()?)?;
    let (stop, stopping) = watch::channel(directory.unmap_requested());
    let export = published::export_name(&directory.name, &record);
    let id = record.id;
    let mut abandoned = pin!(until_abandoned(directory, record.options.is_share()));
    let connector = Arc::new(Connector::new(
        &export,
        record.label(),
        record.options.is_share().then(|| directory.proof()),
    ));
    crate::freeze::start(directory, &record)?;
    let mut finished = start_supervisor(directory, record, connector.clone(), stopping.clone());
    let mut abort = Some(connector.clone());
    let mut stopped = stopping.clone();
    loop {
        tokio::select! {
            result = &mut finished => break result??,
            _ = async { stopped.wait_for(|stop| *stop).await.is_ok() }, if abort.is_some() => {
                let connector = abort.take();
                let socket = directory.admin_socket.clone();
                let stopping = stopping.clone();
                std::thread::spawn(move || {
                    std::thread::sleep(ABORT_AFTER);
                    connector.inspect(|connector| connector.abort());
                    Blockd::new(&socket, id, stopping).map(|blockd| blockd.close())
                });
            }
            () = &mut abandoned, if !*stop.borrow() => {
                tracing::warn!("removing the fenced device of a share, which its daemon has left behind");
                stop.send_replace(true);
            }
            _ = wake.readable() => {
                while wake.try_read(&mut [0; 64]).is_ok() {}
                if directory.unmap_requested() {
                    stop.send_replace(true);
                } else if let Some(relay) = connector.relay() {
                    relay.refresh();
                }
            }
            _ = terminate.recv() => match decide_on_sigterm(directory.load()?, abort.is_none()) {
                Reaction::Remove => drop(stop.send_replace(true)),
                Reaction::Exit => return Ok(()),
                Reaction::Continue => {}
            },
        }
    }
    if directory.unmap_requested() {
        directory.clear()?;
    }
    Ok(())
}

/// Waits until the device of a share has been fenced for so long that its daemon must be dead.
///
/// Such a device holds its requests forever. A killed daemon with a thread in one of them would never finish exiting, and
/// would keep its lock and its ports from every successor.
async fn until_abandoned(directory: &Directory, is_share: bool) {
    /// The daemon's lease has long expired by then, so no client sees the errors that follow.
    const FENCED_LIMIT_SECS: u32 = 10;

    if !is_share {
        return std::future::pending().await;
    }
    let mut fenced_secs = 0;
    while fenced_secs < FENCED_LIMIT_SECS {
        tokio::time::sleep(Duration::from_secs(1)).await;
        let is_fenced = matches!(directory.load(), Ok(Some(Record { phase: Phase::Fenced, .. })));
        fenced_secs = if is_fenced { fenced_secs + 1 } else { 0 };
    }
}

fn start_supervisor(
    directory: &Directory,
    record: Record,
    connector: Arc<Connector>,
    stopping: watch::Receiver<bool>,
) -> oneshot::Receiver<Result<()>> {
    let directory = directory.clone();
    let (done, finished) = oneshot::channel();
    std::thread::spawn(move || {
        let blockd = Blockd::new(&directory.admin_socket, record.id, stopping);
        let context = blockd.map(|blockd| Context { directory, record, blockd, connector, server_pid: 0 });
        done.send(context.map(|context| Supervisor::new(context).run()))
    });
    finished
}

enum Reaction {
    /// Remove the device, then exit.
    Remove,
    /// Exit, and leave the device to the next mapper.
    Exit,
    Continue,
}

/// A restart of the service must not take a device from its users.
fn decide_on_sigterm(record: Option<Record>, stopping: bool) -> Reaction {
    let device = match record {
        Some(Record { phase: Phase::Stopped, .. }) | None => return Reaction::Exit,
        Some(Record { device: Some(device), phase, .. }) if phase != Phase::Starting && !stopping => device,
        Some(_) => return Reaction::Remove,
    };
    let reason = match prepare_removal(device) {
        Ok(()) => return Reaction::Remove,
        Err(Obstacle::InUse(reason) | Obstacle::Flush(reason)) => reason,
    };
    if host_is_shutting_down() {
        release_for_shutdown(device);
        Reaction::Remove
    } else if device.method == Method::Fuse {
        tracing::warn!(reason, "ignoring SIGTERM, because the FUSE device would stall without this process");
        Reaction::Continue
    } else {
        tracing::warn!(reason, "leaving the device in place; it needs blockd-map again when blockd restarts");
        Reaction::Exit
    }
}

fn prepare_removal(device: Device) -> Result<(), Obstacle> {
    // This path works even after an upgrade has replaced the program.
    usage::prepare_removal(device, Path::new("/proc/self/exe"), FLUSH_TIMEOUT)
}

/// Saves what can be saved of a device that is still in use. systemd unmounts a file system that was mounted by hand
/// only after blockd has stopped, which would hang the shutdown.
fn release_for_shutdown(device: Device) {
    let start = Instant::now();
    while start.elapsed() < SHUTDOWN_GRACE {
        for name in device.sysfs_with_partitions().iter().filter_map(|part| part.file_name()) {
            let _ =
                program::run(Command::new("umount").arg("--all-targets").arg(Path::new("/dev").join(name)));
        }
        if !matches!(prepare_removal(device), Err(Obstacle::InUse(_))) {
            return;
        }
        std::thread::sleep(Duration::from_secs(1));
    }
    tracing::warn!("removing a device that is still in use, because the host is shutting down");
    let _ = program::run(&mut Command::new("sync"));
}
