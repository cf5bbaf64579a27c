//! A stand-in for a virtual machine: verified writes through QEMU's block layer.
//!
//! `blockctl load` writes to a `qemu-nbd`, whose image is the volume. Only QEMU reconnects when blockd restarts, so
//! the load sees the pauses and errors that a guest would see.

use crate::uri;
use anyhow::{Result, ensure};
use e2e::load::Progress;
use e2e::wait_until;
use hosts::Host;

/// Serves a volume at `/run/guest.sock`. `limit`, a property of QEMU's throttle, leaves the processors to the hosts.
pub fn start_qemu(host: &Host, volume: &str, limit: &str) -> Result<()> {
    host.sh(&format!(
        "systemd-run --unit guest --service-type forking qemu-nbd --fork --persistent --socket /run/guest.sock \
            --object throttle-group,id=slow,{limit} --image-opts driver=throttle,throttle-group=slow,\
file.driver=nbd,file.export={volume},file.server.type=unix,file.server.path=/run/blockd/nbd.sock,\
file.reconnect-delay=60"
    ))
    .map(drop)
}

pub struct Guest<'a> {
    host: &'a Host<'a>,
    volume: String,
}

impl<'a> Guest<'a> {
    /// Creates a volume and starts writing to it. A host can have one guest.
    pub fn start(host: &'a Host<'a>) -> Result<Guest<'a>> {
        Guest::start_with(host, "")
    }

    /// Like [`Guest::start`], with further options of `volume create`.
    pub fn start_with(host: &'a Host<'a>, options: &str) -> Result<Guest<'a>> {
        let volume = format!("guest-{}", host.name());
        host.sh(&format!("blockctl volume create {volume} --size 64MiB {options}"))?;
        start_qemu(host, &volume, "x-iops-total=50")?;
        host.sh("touch /root/load.log
            systemd-run --unit load blockctl load 'nbd+unix:///?socket=/run/guest.sock' --yes --depth 2 --secs 2h \
                --log /root/load.log")?;
        let guest = Guest { host, volume };
        guest.wait_for_writes()?;
        Ok(guest)
    }

    fn progress(&self) -> Result<Progress> {
        Progress::of_log(&self.host.sh("cat /root/load.log")?)
    }

    fn wait_for_writes(&self) -> Result<()> {
        let target = self.progress()?.writes + 50;
        wait_until("the guest to write", 120, || Ok(self.progress()?.writes >= target))
    }

    /// Stops the guest, and checks that no request failed and that the volume holds every acknowledged write.
    pub fn finish(self) -> Result<Progress> {
        self.wait_for_writes()?;
        self.host.sh("systemctl stop load; systemctl stop guest")?;
        let progress = self.progress()?;
        ensure!(progress.errors == 0 && progress.connections == 1, "{}: {progress:?}", self.volume);
        self.host.sh(&format!("blockctl volume wait {} --state detached", self.volume))?;
        self.host.sh(&format!("blockctl load check {} /root/load.log", uri(&self.volume)))?;
        Ok(progress)
    }
}
