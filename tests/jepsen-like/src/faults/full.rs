//! The full-drive fault. A ballast volume fills the drives to just over half, and the fault lowers the full
//! threshold to 50%.

use crate::cluster::ClusterHandle;
use anyhow::{Result, bail};
use client::nbd_client::{Client, Settings};
use client::uri::Uri;
use e2e::Run;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// The lowest allowed full threshold. `DEFAULT` is the default.
const LOWERED: &str = "full_percent=50";
const DEFAULT: &str = "full_percent=95";
/// The size of the ballast volume, in bytes.
const BALLAST: u64 = 288 << 20;
const PIECE: usize = 1 << 20;
/// The timeout of one attempt to change the threshold.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(5);
/// The run fails if the threshold cannot be changed for this long.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(60);

/// Creates and fills the ballast volume, and lowers `warn_percent` so that `full_percent` can follow.
pub fn ballast(handle: &ClusterHandle) -> Result<()> {
    handle.ctl(&["config", "set", "warn_percent=50"])?;
    handle.ctl(&["volume", "create", "ballast", "--size", &BALLAST.to_string()])?;
    handle.ctl(&["volume", "wait", "ballast"])?;
    let mut client = Client::connect(&Uri::unix(handle.socket(1), "ballast"), Settings::default())?;
    let data = vec![0x5a; PIECE];
    for offset in (0..BALLAST).step_by(PIECE) {
        client.write(offset, &data)?;
    }
    client.flush()?;
    client.disconnect();
    Ok(())
}

/// Changes the cluster's full threshold in the background. The change needs a metad leader, and the nemesis
/// must not block while there is none.
pub struct Threshold {
    handle: ClusterHandle,
    wanted: bool,
    /// The confirmed state, or `None` if the outcome of the last attempt is unknown.
    confirmed: Option<bool>,
    /// The running attempt, which returns the next value of `confirmed`.
    attempt: Option<JoinHandle<Option<bool>>>,
    since: Instant,
}

impl Threshold {
    pub fn new(handle: ClusterHandle) -> Threshold {
        Threshold { handle, wanted: false, confirmed: Some(false), attempt: None, since: Instant::now() }
    }

    /// Sets whether the drives should count as full.
    pub fn set(&mut self, full: bool) {
        if self.wanted != full {
            self.wanted = full;
            self.since = Instant::now();
        }
    }

    /// Advances the change without blocking. Returns true if the default threshold is both wanted and
    /// confirmed.
    pub fn poll(&mut self) -> Result<bool> {
        if let Some(attempt) = self.attempt.take_if(|attempt| attempt.is_finished()) {
            self.confirmed = attempt.join().expect("an attempt does not panic");
        }
        if self.attempt.is_some() {
            return Ok(false);
        }
        if self.confirmed == Some(self.wanted) {
            return Ok(!self.wanted);
        }
        if self.since.elapsed() > CHANGE_TIMEOUT {
            bail!("could not change the full threshold within {} s", CHANGE_TIMEOUT.as_secs());
        }
        let setting = if self.wanted { LOWERED } else { DEFAULT };
        let mut set = self.handle.command(&["config", "set", setting], ATTEMPT_TIMEOUT);
        let wanted = self.wanted;
        self.attempt = Some(std::thread::spawn(move || set.run().is_ok().then_some(wanted)));
        Ok(false)
    }
}
