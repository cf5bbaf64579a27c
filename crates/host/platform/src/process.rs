//! The resource usage of the calling process, from `/proc`.

use std::sync::OnceLock;
use std::time::Duration;

/// The usage at one moment.
#[derive(Clone, Copy, Debug)]
pub struct Usage {
    /// User and system time of all threads so far.
    pub cpu: Duration,
    /// Resident memory in bytes.
    pub resident_bytes: u64,
    /// When the process started, in Unix seconds.
    pub start_secs: u64,
}

impl Usage {
    /// Returns the current usage, or `None` if `/proc` is not mounted.
    #[must_use]
    pub fn now() -> Option<Usage> {
        let stat = std::fs::read_to_string("/proc/self/stat").ok()?;
        // The program's name may contain spaces. Field 3 of proc_pid_stat(5) follows it.
        let fields: Vec<&str> = stat.rsplit_once(") ")?.1.split(' ').collect();
        let field = |number: usize| fields.get(number - 3)?.parse::<u64>().ok();
        let ticks = rustix::param::clock_ticks_per_second();
        Some(Usage {
            cpu: Duration::from_millis((field(14)? + field(15)?) * 1000 / ticks),
            resident_bytes: field(24)? * rustix::param::page_size() as u64,
            start_secs: boot_secs()? + field(22)? / ticks,
        })
    }
}

/// Returns when the machine started, in Unix seconds. It is read once, so that setting the clock does not make the
/// process look restarted.
fn boot_secs() -> Option<u64> {
    static BOOT: OnceLock<Option<u64>> = OnceLock::new();
    *BOOT.get_or_init(|| {
        let stat = std::fs::read_to_string("/proc/stat").ok()?;
        stat.lines().find_map(|line| line.strip_prefix("btime ")?.parse().ok())
    })
}

/// Returns the CPU time of all threads so far, more precisely than [`Usage::cpu`].
#[must_use]
pub fn cpu_time() -> Duration {
    Duration::try_from(rustix::time::clock_gettime(rustix::time::ClockId::ProcessCPUTime)).unwrap_or_default()
}

/// Returns the number of open file descriptors, or `None` if `/proc` is not mounted.
#[must_use]
pub fn open_files() -> Option<u64> {
    Some(std::fs::read_dir("/proc/self/fd").ok()?.count() as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn this_process_has_memory_and_started_in_the_last_day() {
        let usage = Usage::now().unwrap();
        assert!((1 << 16..1 << 32).contains(&usage.resident_bytes), "{usage:?}");
        assert!((crate::wall_ms() / 1000).abs_diff(usage.start_secs) < 86_400, "{usage:?}");
    }
}
