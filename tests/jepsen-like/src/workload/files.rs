//! A file system: an ext4 image is written through NBD in pieces while faults go on, read back, compared and checked with fsck.
//! Then the next one goes over it.

use crate::chance::Chance;
use crate::cluster::output;
use crate::history::History;
use crate::seat::{Chair, Sitting};
use anyhow::{Context, Result};
use client::nbd_client::{Client, Error};
use nbd::client::Command as Ask;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

/// Of an image; also of its volume.
pub const SIZE: u64 = 16 << 20;
const PIECE: u64 = 128 << 10;
const FILES: u64 = 40;
const TOOL: Duration = Duration::from_secs(20);
const PAUSE: Duration = Duration::from_millis(10);

pub struct Files<'a> {
    pub chair: Chair<'a>,
    /// The run is over: the image that is under way is the last one.
    pub last: &'a AtomicBool,
    pub history: &'a History,
    pub chance: Chance,
    /// For images.
    pub dir: PathBuf,
}

/// An image on its way.
struct Image {
    bytes: Vec<u8>,
    /// Offsets of pieces that are not acknowledged.
    left: Vec<u64>,
    flushed: bool,
}

pub fn missing() -> Option<&'static str> {
    let have = |c: &str| ["/sbin", "/usr/sbin"].iter().any(|d| Path::new(d).join(c).is_file());
    (!have("mke2fs") || !have("e2fsck")).then_some("no file system: to have it, apt-get install e2fsprogs")
}

impl Files<'_> {
    pub fn run(mut self) {
        while !self.last.load(Ordering::Relaxed) {
            if let Err(e) = self.round() {
                self.history.found(format!("files: {e:#}"));
                return;
            }
        }
    }

    fn round(&mut self) -> Result<()> {
        let bytes = self.image()?;
        let mut left: Vec<u64> = (0..SIZE / PIECE).map(|i| i * PIECE).collect();
        self.chance.shuffle(&mut left);
        let mut image = Image { bytes, left, flushed: false };
        let done = AtomicBool::new(false);
        let mut back = None;
        let chair = Chair { stop: &done, ..self.chair };
        chair.sit(|client, sitting| {
            let worked = self.carry(client, sitting, &mut image);
            match worked {
                Ok(Some(read)) => {
                    back = Some(read);
                    done.store(true, Ordering::Relaxed);
                    Ok(())
                }
                Ok(None) => Ok(()),
                Err(e) => {
                    chair.complain(self.history, "files", sitting, &e);
                    Err(e)
                }
            }
        });
        let back = back.context("the image was not read back")?;
        if let Some(at) = image.bytes.iter().zip(&back).position(|(a, b)| a != b) {
            self.history.found(format!("files: the image differs at byte {at} from what was written"));
        }
        self.check(&back)?;
        self.history.did("file systems checked", 1);
        Ok(())
    }

    /// What was read back, or nothing if the guests have moved.
    fn carry(
        &self,
        client: &mut Client,
        sitting: Sitting,
        image: &mut Image,
    ) -> Result<Option<Vec<u8>>, Error> {
        while let Some(offset) = image.left.last().copied() {
            if self.chair.seat.now() != sitting {
                return Ok(None);
            }
            let asked = Instant::now();
            let at = usize::try_from(offset).unwrap_or(usize::MAX);
            let data = &image.bytes[at..][..usize::try_from(PIECE).unwrap_or(0)];
            if data.iter().all(|b| *b == 0) {
                client.call(Ask::WriteZeroes {
                    offset,
                    len: PIECE,
                    fua: false,
                    no_hole: false,
                    fast: false,
                })?;
            } else {
                client.write(offset, data)?;
            }
            image.left.pop();
            self.history.alive("files", asked);
            std::thread::sleep(PAUSE);
        }
        if !image.flushed {
            client.flush()?;
            image.flushed = true;
        }
        Ok(Some(client.read(0, image.bytes.len())?))
    }

    /// A new ext4 with some files.
    fn image(&mut self) -> Result<Vec<u8>> {
        let (source, path) = (self.dir.join("source"), self.dir.join("image"));
        std::fs::create_dir_all(&source)?;
        for i in 0..FILES {
            let lines = self.chance.within(0, 8_000);
            let text: String = (0..lines).map(|l| format!("{i} {l} {:x}\n", self.chance.next())).collect();
            std::fs::write(source.join(format!("file{i}")), text)?;
        }
        std::fs::File::create(&path)?.set_len(SIZE)?;
        let mut make = Command::new("/sbin/mke2fs");
        make.args(["-q", "-F", "-t", "ext4", "-d"]).args([&source, &path]);
        output(&mut make, TOOL).context("mke2fs")?;
        Ok(std::fs::read(path)?)
    }

    fn check(&self, bytes: &[u8]) -> Result<()> {
        let path = self.dir.join("back");
        std::fs::write(&path, bytes)?;
        output(Command::new("/sbin/e2fsck").args(["-f", "-n"]).arg(&path), TOOL).context("e2fsck")?;
        Ok(())
    }
}
