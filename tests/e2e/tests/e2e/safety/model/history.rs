//! The model of the rewind history. It never waits for a minute, but uses those that pass during other operations.

use super::world::World;
use crate::safety::site;
use anyhow::Result;
use e2e::Json;
use proto::text::format_minute;
use std::time::UNIX_EPOCH;

impl World {
    /// Runs an operation. If a volume keeps its contents throughout, the model learns the minutes that were recorded
    /// meanwhile.
    pub fn observing(&mut self, operation: fn(&mut World) -> Result<()>) -> Result<()> {
        let before = Vec::from_iter(self.volumes.values().map(|volume| (volume.serial, volume.data.clone())));
        let minute_ms = u64::try_from(UNIX_EPOCH.elapsed()?.as_millis())?.next_multiple_of(60_000);
        operation(self)?;
        if UNIX_EPOCH.elapsed()?.as_millis() < u128::from(minute_ms) {
            return Ok(());
        }
        for name in Vec::from_iter(self.volumes.keys().cloned()) {
            let is_recorded = self.has_minute(&name, minute_ms)?;
            let volume = self.volume(&name);
            if is_recorded && before.contains(&(volume.serial, volume.data.clone())) {
                volume.minute = Some((minute_ms, volume.data.clone()));
            }
        }
        Ok(())
    }

    /// A minute may be missing because of a fault, or may have given way to a guest or a recall.
    fn has_minute(&self, name: &str, minute_ms: u64) -> Result<bool> {
        let shown = self.order(&format!("volume show {name}"))?;
        for range in shown.list("rewind/ranges").unwrap_or_default() {
            if (range.uint("first_ms")?..=range.uint("last_ms")?).contains(&minute_ms) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Rewinds a volume to a known minute, and checks both its new and its replaced contents.
    pub fn rewind(&mut self) -> Result<()> {
        // The known minutes depend on the time of day, so this draws no random number.
        let known =
            self.volumes.iter_mut().find_map(|(name, volume)| Some((name.clone(), volume.minute.take()?)));
        let Some((name, (minute_ms, data))) = known else { return Ok(()) };
        if !self.has_minute(&name, minute_ms)? {
            return Ok(());
        }
        let replaced = vec![1; self.volumes[&name].data.len()];
        site::fill(&self.first, &name, &replaced)?;
        let rewound = self.order(&format!("restore {name} {}", format_minute(minute_ms)))?;
        self.volume(&name).data = data;
        site::check(&self.first, &format!("{name}{}", rewound.string("previous")?), &replaced)?;
        self.check(&name)
    }
}
