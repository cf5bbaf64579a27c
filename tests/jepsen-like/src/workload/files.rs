//! The file system workload. It repeatedly writes a new ext4 image through NBD in random order, reads it
//! back, compares it, and checks it with e2fsck.

use crate::cluster::limited;
use crate::history::History;
use crate::rng::Rng;
use crate::workload::attachment::{Connector, Placement};
use anyhow::{Context, Result};
use client::nbd_client::{Client, Error};
use e2e::Run;
use nbd::client::Command as NbdCommand;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

/// The size of an image and of its volume, in bytes.
pub const SIZE: u64 = 16 << 20;
const PIECE: u64 = 128 << 10;
const FILES: u64 = 40;
const TOOL_TIMEOUT: Duration = Duration::from_secs(20);
const PAUSE: Duration = Duration::from_millis(10);

pub struct Files<'a> {
    pub connector: Connector<'a>,
    /// Set when the run ends. The current image is still completed.
    pub last: &'a AtomicBool,
    pub history: &'a History,
    pub rng: Rng,
    /// The scratch directory for images.
    pub dir: PathBuf,
}

/// An image that is being written.
struct Image {
    bytes: Vec<u8>,
    /// The offsets of the pieces that have not been acknowledged.
    remaining: Vec<u64>,
    flushed: bool,
}

/// Returns the reason why this workload cannot run, if there is one.
pub fn missing() -> Option<&'static str> {
    let have = |c: &str| ["/sbin", "/usr/sbin"].iter().any(|d| Path::new(d).join(c).is_file());
    (!have("mke2fs") || !have("e2fsck"))
        .then_some("the file system workload needs e2fsprogs; install it with apt-get")
}

impl Files<'_> {
    pub fn run(mut self) {
        while !self.last.load(Ordering::Relaxed) {
            if let Err(e) = self.round() {
                self.history.anomaly(format!("files: {e:#}"));
                return;
            }
        }
    }

    fn round(&mut self) -> Result<()> {
        let bytes = self.image()?;
        let mut remaining: Vec<u64> = (0..SIZE / PIECE).map(|i| i * PIECE).collect();
        self.rng.shuffle(&mut remaining);
        let mut image = Image { bytes, remaining, flushed: false };
        let done = AtomicBool::new(false);
        let mut read_back = None;
        let connector = Connector { stop: &done, ..self.connector };
        connector.connect_loop(|client, placement| {
            let result = self.write_and_read_back(client, placement, &mut image);
            match result {
                Ok(Some(read)) => {
                    read_back = Some(read);
                    done.store(true, Ordering::Relaxed);
                    Ok(())
                }
                Ok(None) => Ok(()),
                Err(e) => {
                    connector.report_error(self.history, "files", placement, &e);
                    Err(e)
                }
            }
        });
        let read_back = read_back.context("the image was not read back")?;
        if let Some(at) = image.bytes.iter().zip(&read_back).position(|(a, b)| a != b) {
            self.history.anomaly(format!("files: the image read back differs at byte {at}"));
        }
        self.check(&read_back)?;
        self.history.count("file systems checked", 1);
        Ok(())
    }

    /// Writes the remaining pieces and reads the image back. Returns `None` if the guests moved to another
    /// node first.
    fn write_and_read_back(
        &self,
        client: &mut Client,
        placement: Placement,
        image: &mut Image,
    ) -> Result<Option<Vec<u8>>, Error> {
        while let Some(offset) = image.remaining.last().copied() {
            if self.connector.attachment.current() != placement {
                return Ok(None);
            }
            let issued = Instant::now();
            let at = usize::try_from(offset).unwrap_or(usize::MAX);
            let data = &image.bytes[at..][..usize::try_from(PIECE).unwrap_or(0)];
            if data.iter().all(|b| *b == 0) {
                client.call(NbdCommand::WriteZeroes {
                    offset,
                    len: PIECE,
                    fua: false,
                    no_hole: false,
                    fast: false,
                })?;
            } else {
                client.write(offset, data)?;
            }
            image.remaining.pop();
            self.history.alive("files", issued);
            std::thread::sleep(PAUSE);
        }
        if !image.flushed {
            client.flush()?;
            image.flushed = true;
        }
        Ok(Some(client.read(0, image.bytes.len())?))
    }

    /// Builds an ext4 image with random files.
    fn image(&mut self) -> Result<Vec<u8>> {
        let source = self.dir.join("source");
        let path = self.dir.join("image");
        std::fs::create_dir_all(&source)?;
        for i in 0..FILES {
            let lines = self.rng.within(0, 8_000);
            let text: String = (0..lines).map(|l| format!("{i} {l} {:x}\n", self.rng.next())).collect();
            std::fs::write(source.join(format!("file{i}")), text)?;
        }
        std::fs::File::create(&path)?.set_len(SIZE)?;
        let mut mkfs = limited("/sbin/mke2fs", TOOL_TIMEOUT);
        mkfs.args(["-q", "-F", "-t", "ext4", "-d"]).args([&source, &path]);
        mkfs.run().context("mke2fs")?;
        Ok(std::fs::read(path)?)
    }

    fn check(&self, bytes: &[u8]) -> Result<()> {
        let path = self.dir.join("back");
        std::fs::write(&path, bytes)?;
        limited("/sbin/e2fsck", TOOL_TIMEOUT).args(["-f", "-n"]).arg(&path).run().context("e2fsck")?;
        Ok(())
    }
}
