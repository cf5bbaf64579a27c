//! The resource usage of the calling process, from `/proc`.

use std::path::Path;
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

/// Returns the bytes of memory that this process may use: those of the host, or less if a control group limits them.
/// Returns `None` if `/proc` is not mounted.
#[must_use]
pub fn memory_limit() -> Option<u64> {
    memory_limit_below(Path::new("/"))
}

fn memory_limit_below(root: &Path) -> Option<u64> {
    let read = |path: &Path| std::fs::read_to_string(root.join(path)).unwrap_or_default();
    let meminfo = read(Path::new("proc/meminfo"));
    let total = meminfo.lines().find_map(|line| line.strip_prefix("MemTotal:"))?;
    let kib: u64 = total.trim().strip_suffix("kB")?.trim().parse().ok()?;

    // The limits of all enclosing groups apply. Without a limit, a file says `max`.
    let groups = read(Path::new("proc/self/cgroup"));
    let group = groups.lines().find_map(|line| line.strip_prefix("0::/")).unwrap_or_default();
    let limits = Path::new(group).ancestors().flat_map(|group| {
        ["memory.max", "memory.high"].map(|file| read(&Path::new("sys/fs/cgroup").join(group).join(file)))
    });
    Some(limits.filter_map(|text| text.trim().parse().ok()).fold(kib.saturating_mul(1024), u64::min))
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

    #[test]
    fn the_lowest_limit_of_the_enclosing_control_groups_applies() {
        let root = tempfile::tempdir().unwrap();
        let write = |path: &str, text: &str| {
            let path = root.path().join(path);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, text).unwrap();
            super::memory_limit_below(root.path())
        };
        assert_eq!(write("proc/self/cgroup", "0::/system.slice/blockd.service\n"), None);
        assert_eq!(write("proc/meminfo", "MemTotal:   8388608 kB\n"), Some(8 << 30));
        assert_eq!(write("sys/fs/cgroup/system.slice/blockd.service/memory.max", "max\n"), Some(8 << 30));
        assert_eq!(write("sys/fs/cgroup/system.slice/memory.high", "3000\n"), Some(3000));
        assert_eq!(write("sys/fs/cgroup/memory.max", "2000\n"), Some(2000));
    }
}
