//! The resources that the drivers of one mapping share.

use crate::blockd::{Blockd, Connector};
use crate::links;
use crate::overlay::Overlay;
use anyhow::Context as _;
use anyhow::Result;
use kernel_devices::directory::Directory;
use kernel_devices::record::{Device, Record};
use std::sync::Arc;

/// The mapping, as far as a driver needs it.
pub struct Context {
    pub directory: Directory,
    pub record: Record,
    pub blockd: Blockd,
    pub connector: Arc<Connector>,
    /// The process id of the blockd that has the volume open.
    pub server_pid: u32,
}

impl Context {
    pub fn save(&self) -> Result<()> {
        self.directory
            .save(&self.record)
            .with_context(|| format!("cannot write to {}", self.directory.path.display()))
    }

    /// Opens the mapping's overlay, if it has one.
    pub fn overlay(&self) -> Result<Option<Overlay>> {
        let overlay = self.record.options.has_overlay().then(|| Overlay::open(&self.directory.path));
        overlay
            .transpose()
            .with_context(|| format!("cannot open the overlay in {}", self.directory.path.display()))
    }

    /// Records the device that is about to start, so that udev knows it and a successor can remove it.
    pub(crate) fn claim(&mut self, device: Device) -> Result<()> {
        if let Some(previous) = self.record.device.replace(device) {
            links::retract(&self.record, previous);
        }
        links::announce(&self.directory.name, &self.record, device)?;
        self.save()
    }
}
