//! The life of one device: creates it, keeps it connected and at the volume's size, and removes it.
//!
//! The supervisor runs in a thread of its own, because the kernel may block it for as long as blockd is away.
//!
//! # Invariants
//!
//! - Only the supervisor writes the record, and it records a device before that device starts.
//! - Every change to a device follows a check that the device is still this mapping's.
//! - When the supervisor ends, the device is removed, and blockd has closed the volume or is not running.

use crate::context::Context;
use crate::driver::{self, Driver};
use crate::links::{self, Link};
use crate::published;
use anyhow::{Result, anyhow};
use grpc::v1::MappingState;
use kernel_devices::record::{Device, Method, Phase, Problem, Record};
use std::time::Duration;

/// The interval between checks of a working device. It bounds the pause after blockd drops an NBD connection.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
const RECONNECT_INTERVAL: Duration = Duration::from_millis(100);
/// The longest interval between attempts to open a volume that blockd has refused, or to create or remove a device.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// The methods in the order of preference.
const METHODS: [Method; 3] = [Method::Ublk, Method::Nbd, Method::Fuse];

/// Why the supervisor has stopped following the volume.
enum Interruption {
    /// blockd is away.
    Disconnected(Problem),
    /// The volume cannot be opened, or the device cannot be created.
    Refused(Problem),
    /// The device is gone for good.
    Lost(&'static str),
}

impl From<Problem> for Interruption {
    fn from(problem: Problem) -> Interruption {
        match problem {
            Problem::Refused { .. } => Interruption::Refused(problem),
            Problem::Other(_) => Interruption::Disconnected(problem),
        }
    }
}

pub struct Supervisor {
    context: Context,
    driver: Option<Box<dyn Driver>>,
    link: Link,
    /// The record as it was last written.
    published: Record,
}

impl Supervisor {
    pub fn new(context: Context) -> Supervisor {
        let link = Link::new(&context.directory.name, &context.record);
        Supervisor { published: context.record.clone(), context, driver: None, link }
    }

    /// Serves the mapping until the mapper must stop, or until a first attempt that must not be retried fails.
    pub fn run(mut self) {
        let failure = self.serve();
        self.context.record.problem = None;
        while let Err(error) = self.remove_device() {
            self.publish(Phase::Failed, Some(error.into()));
            std::thread::sleep(RETRY_INTERVAL);
        }
        self.context.connector.abort();
        self.publish(Phase::Stopped, failure);
        if let Some(relay) = self.context.connector.relay() {
            relay.close();
        } else if !self.context.record.options.is_remote() {
            self.context.blockd.close();
        }
    }

    /// Returns the reason if it gives up.
    fn serve(&mut self) -> Option<Problem> {
        let mut backoff = Duration::ZERO;
        while !self.context.blockd.is_stopping() {
            if self.context.record.phase == Phase::Failed {
                self.context.blockd.pause(RETRY_INTERVAL);
                continue;
            }
            let Err(interruption) = self.follow_volume();
            self.context.connector.set_address(None);
            let waiting = match self.context.record.phase {
                Phase::Connected => Phase::Reconnecting,
                other => other,
            };
            // A blockd that has just started refuses volumes for a moment.
            backoff = match interruption {
                Interruption::Refused(_) => (backoff + RECONNECT_INTERVAL).min(RETRY_INTERVAL),
                _ => RECONNECT_INTERVAL,
            };
            let (phase, problem) = match interruption {
                _ if self.context.blockd.is_stopping() => break,
                Interruption::Refused(problem)
                    if waiting == Phase::Starting && !self.context.record.retry =>
                {
                    return Some(problem);
                }
                Interruption::Refused(problem) | Interruption::Disconnected(problem) => (waiting, problem),
                Interruption::Lost(reason) => (Phase::Failed, Problem::Other(reason.into())),
            };
            self.publish(phase, Some(problem));
            self.context.blockd.pause(backoff);
        }
        None
    }

    /// Opens the volume, and keeps the device in step with it for as long as possible.
    fn follow_volume(&mut self) -> Result<std::convert::Infallible, Interruption> {
        let refused = |error: anyhow::Error| Interruption::Refused(error.into());
        let is_new = self.context.record.phase == Phase::Starting;
        if is_new {
            // A predecessor may have died while it was creating the device.
            self.remove_device().and_then(|()| self.link.check_free()).map_err(refused)?;
        } else if let Some(device) = self.context.record.device {
            let driver = load_once(&mut self.driver, device).map_err(Problem::from)?;
            if !driver.take_over(&self.context, device).map_err(Problem::from)? {
                return Err(Interruption::Lost("blockd-map was killed while no blockd-keeper was running"));
            }
        }
        let (mut volume, mut changes) = published::open(&self.context)?;
        self.context.server_pid = volume.pid;
        self.context.connector.set_address(Some(volume.nbd_socket.clone().into()));
        if is_new {
            let options = &self.context.record.options;
            let mut methods = options.method.map_or(METHODS.to_vec(), |method| vec![method]);
            // Only a local blockd can serve a ublk device, and the mapper cannot hold its requests.
            methods.retain(|method| *method != Method::Ublk || !(options.is_remote() || options.is_share()));
            let mut reasons = Vec::new();
            for method in methods {
                let Err(error) = self.create_device(method, &volume) else { break };
                reasons.push(format!("{method}: {error:#}"));
                self.remove_device().map_err(refused)?;
                // If blockd has gone away, the method is not to blame.
                volume = self
                    .context
                    .blockd
                    .next_change(&mut changes, Duration::from_millis(1))?
                    .unwrap_or(volume);
            }
            let Some(device) = self.context.record.device else {
                return Err(refused(anyhow!(reasons.join("; "))));
            };
            tracing::info!(device = device.name(), skipped = reasons.join("; "), "created the device");
            links::settle();
            driver::shorten_commit_waits(device);
            self.link.create(device).map_err(refused)?;
            self.publish(Phase::Connected, None);
        }
        loop {
            let interval = self.check_device(&volume)?;
            volume = self.context.blockd.next_change(&mut changes, interval)?.unwrap_or(volume);
        }
    }

    fn create_device(&mut self, method: Method, volume: &MappingState) -> Result<Device> {
        let record = &mut self.context.record;
        record.size = volume.size;
        record.resizable = true;
        record.read_only = record.options.read_only || volume.read_only;
        self.driver.insert(driver::load(method)?).create(&mut self.context)
    }

    /// Reconnects and resizes the device if necessary. Returns the time until the next check.
    fn check_device(&mut self, volume: &MappingState) -> Result<Duration, Interruption> {
        let lost = || Interruption::Lost("another program has removed the device");
        let device = self.context.record.device.ok_or_else(lost)?;
        let context = &mut self.context;
        let driver = load_once(&mut self.driver, device).map_err(Problem::from)?;
        if !driver.owns(context, device).map_err(Problem::from)? {
            self.forget_device(device);
            return Err(lost());
        }
        // A fenced device is connected too, so that its requests fail instead of waiting.
        let connected = driver.connect(context, device);
        let interval = if connected.is_ok() { CHECK_INTERVAL } else { RECONNECT_INTERVAL };
        let (phase, problem) = match connected {
            _ if volume.fenced => {
                (Phase::Fenced, Some(anyhow!("the volume was used elsewhere, rolled back or deleted")))
            }
            Err(error) => (Phase::Reconnecting, Some(error)),
            Ok(()) if volume.size > context.record.size => {
                let resized =
                    driver.resize(context, device, volume.size).map(|()| context.record.size = volume.size);
                (Phase::Connected, resized.err().map(|error| error.context("cannot resize the device")))
            }
            Ok(()) => (Phase::Connected, None),
        };
        self.publish(phase, problem.map(Problem::from));
        Ok(interval)
    }

    /// Removes the recorded device, if there is one.
    fn remove_device(&mut self) -> Result<()> {
        let Some(device) = self.context.record.device else { return Ok(()) };
        let driver = load_once(&mut self.driver, device)?;
        let owned = driver.owns(&self.context, device)?;
        if owned {
            driver.remove(&self.context, device)?;
            tracing::info!(device = device.name(), "removed the device");
        }
        self.forget_device(device);
        if owned {
            links::settle();
        }
        Ok(())
    }

    fn forget_device(&mut self, device: Device) {
        if links::retract(&self.context.record, device) {
            links::refresh(device);
        }
        self.link.remove(device);
        self.context.record.device = None;
        self.driver = None;
    }

    /// Writes the record if it has changed. The device must keep working even if that fails.
    fn publish(&mut self, phase: Phase, problem: Option<Problem>) {
        let record = &mut self.context.record;
        record.phase = phase;
        record.problem = problem;
        if *record == self.published {
            return;
        }
        match &record.problem {
            Some(problem) => tracing::warn!(state = %phase, %problem, "the mapping has a problem"),
            None => tracing::info!(state = %phase, size = record.size, "the mapping has changed"),
        }
        match self.context.save() {
            Ok(()) => self.published = self.context.record.clone(),
            Err(error) => tracing::error!(error = format!("{error:#}"), "cannot publish the mapping's state"),
        }
    }
}

/// Returns the driver of a device, which a predecessor may have created.
fn load_once(slot: &mut Option<Box<dyn Driver>>, device: Device) -> Result<&mut Box<dyn Driver>> {
    let driver = slot.take().map_or_else(|| driver::load(device.method), Ok)?;
    Ok(slot.insert(driver))
}
