//! Full drives: the cluster is told to call a drive full at half, and one volume of ballast has filled them so far.

use crate::cluster::Access;
use anyhow::{Context, Result, bail};
use client::nbd_client::{Client, Settings};
use client::uri::Uri;
use std::process::{Child, Stdio};
use std::time::{Duration, Instant};

/// Least and usual percentage at which a drive is full (`cluster config set full_percent`).
const HALF: &str = "full_percent=50";
const USUAL: &str = "full_percent=95";
/// Of the ballast: with it the drives are a little more than half full.
const BALLAST: u64 = 288 << 20;
const PIECE: usize = 1 << 20;
/// One attempt to tell it.
const PATIENCE: Duration = Duration::from_secs(5);
/// Nobody leads for so long only if something is wrong.
const TOLD: Duration = Duration::from_secs(60);

/// Fills the drives so far.
pub fn ballast(access: &Access) -> Result<()> {
    access.ctl(&["volume", "create", "ballast", "--size", &BALLAST.to_string()])?;
    access.ctl(&["volume", "wait", "ballast"])?;
    let mut client = Client::connect(&Uri::unix(access.socket(1), "ballast"), Settings::default())?;
    let data = vec![0x5a; PIECE];
    for offset in (0..BALLAST).step_by(PIECE) {
        client.write(offset, &data)?;
    }
    client.flush()?;
    client.disconnect();
    Ok(())
}

/// Where a drive is full, as the cluster was told and as it is to be told. Telling needs a metad that leads, which takes a while now and
/// then: nobody waits for it.
pub struct Threshold {
    access: Access,
    wanted: bool,
    /// None: nobody knows what became of the last word.
    told: Option<bool>,
    asking: Option<(bool, Child, Instant)>,
    since: Instant,
}

impl Threshold {
    pub fn new(access: Access) -> Threshold {
        Threshold { access, wanted: false, told: Some(false), asking: None, since: Instant::now() }
    }

    /// Drives are to be full, or not.
    pub fn set(&mut self, full: bool) {
        if self.wanted != full {
            (self.wanted, self.since) = (full, Instant::now());
        }
    }

    /// Goes on telling. True if drives are not full, and the cluster knows.
    pub fn push(&mut self) -> Result<bool> {
        if let Some((full, child, since)) = &mut self.asking {
            let Some(status) = child.try_wait()? else {
                if since.elapsed() > PATIENCE {
                    child.kill()?;
                }
                return Ok(false);
            };
            self.told = status.success().then_some(*full);
            self.asking = None;
        }
        if self.told == Some(self.wanted) {
            return Ok(!self.wanted);
        }
        if self.since.elapsed() > TOLD {
            bail!("nobody could be told where a drive is full, for {} s", TOLD.as_secs());
        }
        let setting = if self.wanted { HALF } else { USUAL };
        let mut c = self.access.command(&["cluster", "config", "set", setting]);
        let child = c.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).spawn();
        self.asking = Some((self.wanted, child.context("blockctl")?, Instant::now()));
        Ok(false)
    }
}

impl Drop for Threshold {
    fn drop(&mut self) {
        if let Some((_, child, _)) = &mut self.asking {
            // It may have ended by itself.
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}
