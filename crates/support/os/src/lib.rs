//! The services of the host that all programs use. The crate knows nothing about replication or clusters.
//!
//! - [`Address`] is a configured IP address or host name with a port, and [`Resolver`] resolves those of peers.
//! - [`channel`] carries messages and descriptors between processes of different users.
//! - [`clock`] measures durations independently of time servers.
//! - [`config`] loads a TOML file and reports errors with the offending key.
//! - [`devices`] lists, examines and measures block devices.
//! - [`files`] locks and durably replaces the files of a state directory.
//! - [`fingerprint`] tells a machine or a device from its copies.
//! - [`heap`] returns a daemon's free memory to the kernel.
//! - [`helper`] does what needs root, for the daemons that run as ordinary users.
//! - [`local_time`] formats times for people, in this machine's zone.
//! - [`logging`] writes rate-limited logfmt or JSON lines to stderr.
//! - [`manual`] generates a program's manual pages.
//! - [`metrics`] renders the `/metrics` page.
//! - [`priority`] raises the scheduling priority of latency-sensitive threads.
//! - [`state_dir`] is the locked directory in which a daemon keeps its state, and [`state_format`] numbers its format.
//! - [`users`] names the users of the package, and gives up root.
//!
//! The crate root holds the helpers for starting and ending a process, the wall clock and random ids.
#![deny(unsafe_code)]
#![warn(missing_docs)]

mod address;
pub mod channel;
pub mod clock;
pub mod config;
pub mod devices;
pub mod files;
pub mod fingerprint;
pub mod heap;
pub mod helper;
pub mod local_time;
mod log_rotation;
pub mod logging;
pub mod manual;
pub mod metrics;
pub mod priority;
pub mod process;
pub mod reserve;
pub mod state_dir;
pub mod state_format;
mod tick;
pub mod users;

pub use address::{Address, OptionalPort, Resolver};
pub use tick::until_tick;

use sd_notify::NotifyState;
use serde::{Deserialize, Serialize};
use std::process::ExitCode;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// The exit code for a state directory of another format (`EX_CONFIG`). The systemd units do not restart after it.
const EXIT_OTHER_FORMAT: u8 = 78;

/// Output format of the log.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, Default, clap::ValueEnum)]
#[serde(rename_all = "lowercase")]
pub enum LogFormat {
    /// One line of `key=value` pairs per event.
    #[default]
    Logfmt,
    /// One JSON object per line.
    Json,
}

/// Converts the result of a program into its exit code. An error is printed to stderr with one line per cause
/// and without a backtrace.
pub fn finish(result: anyhow::Result<ExitCode>) -> ExitCode {
    logging::flush();
    result.unwrap_or_else(|error| {
        eprintln!("error: {error}");
        for (outer, cause) in error.chain().zip(error.chain().skip(1)) {
            // Many errors already end with the text of their source.
            if !outer.to_string().ends_with(&cause.to_string()) {
                eprintln!("cause: {cause}");
            }
        }
        let mut os_errors =
            error.chain().filter_map(|cause| cause.downcast_ref::<std::io::Error>()?.raw_os_error());
        if os_errors.any(|errno| errno == libc::EACCES) && helper::is_configured() {
            let user = std::env::var("USER").unwrap_or_default();
            eprintln!(
                "fix: let the user {user} enter the directories in that path, and write to the last one"
            );
        }
        match error.downcast_ref() {
            Some(state_dir::StateError::Format { .. }) => ExitCode::from(EXIT_OTHER_FORMAT),
            _ => ExitCode::FAILURE,
        }
    })
}

/// Makes a panic in any thread or task abort the process.
///
/// A daemon that has lost one thread would keep running while only partly working. If it exits instead, the
/// rest of the cluster detects the failure and takes over.
pub fn abort_on_panic() {
    let default_hook = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |info| {
        logging::flush();
        default_hook(info);
        std::process::abort();
    }));
}

/// Notifies systemd that the daemon is ready. Does nothing if `NOTIFY_SOCKET` is unset or unreachable.
pub fn notify_ready() {
    let _ = sd_notify::notify(&[NotifyState::Ready]);
}

/// Notifies systemd that the daemon is shutting down, under the same conditions as [`notify_ready`].
pub fn notify_stopping() {
    let _ = sd_notify::notify(&[NotifyState::Stopping]);
}

/// Returns how often to call [`notify_alive`], which is a quarter of the service's `WatchdogSec=`, or `None` if
/// systemd does not watch this process.
#[must_use]
pub fn watchdog_interval() -> Option<Duration> {
    let micros = std::env::var("WATCHDOG_USEC").ok()?.parse().ok().filter(|micros| *micros > 0)?;
    let for_another = std::env::var("WATCHDOG_PID").is_ok_and(|pid| pid.parse() != Ok(std::process::id()));
    (!for_another).then(|| Duration::from_micros(micros) / 4)
}

/// Resets systemd's watchdog. Call it only after the daemon's event loops have proved that they run.
pub fn notify_alive() {
    let _ = sd_notify::notify(&[NotifyState::Watchdog]);
}

/// Returns this host's name without its domain.
#[must_use]
pub fn host_name() -> Option<String> {
    let name = std::fs::read_to_string("/proc/sys/kernel/hostname").ok()?;
    name.trim().split('.').next().filter(|short| !short.is_empty()).map(String::from)
}

/// Environment variable that overrides the boot id with 32 hexadecimal digits. Tests change it to simulate a
/// power failure.
const BOOT_ID_OVERRIDE: &str = "BLOCKD_TEST_BOOT_ID";

/// Returns the kernel's boot id. If it differs from the one on a drive, the machine has restarted and
/// unflushed writes may be lost.
///
/// # Errors
/// Fails if the id cannot be read or parsed.
pub fn boot_id() -> std::io::Result<[u8; 16]> {
    let text = match std::env::var(BOOT_ID_OVERRIDE) {
        Ok(text) => text,
        Err(_) => std::fs::read_to_string("/proc/sys/kernel/random/boot_id")?,
    };
    let digits: String = text.chars().filter(char::is_ascii_hexdigit).collect();
    u128::from_str_radix(&digits, 16)
        .map(u128::to_be_bytes)
        .map_err(|error| std::io::Error::new(std::io::ErrorKind::InvalidData, error))
}

/// Returns the wall-clock time in Unix milliseconds. It can jump, so never use it for timeouts or leases.
#[must_use]
pub fn wall_ms() -> u64 {
    let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since_epoch.as_millis()).unwrap_or(u64::MAX)
}

/// Returns a cryptographically secure random number from the kernel.
///
/// # Errors
/// Fails if the kernel's random source is unavailable.
pub fn random_u64() -> std::io::Result<u64> {
    getrandom::u64().map_err(|error| std::io::Error::other(format!("getrandom: {error}")))
}

/// Like [`random_u64`], but returns 128 bits, for ids and tokens.
///
/// # Errors
/// Fails if the kernel's random source is unavailable.
pub fn random_u128() -> std::io::Result<u128> {
    Ok(u128::from(random_u64()?) << 64 | u128::from(random_u64()?))
}

/// Returns the text of `--version`: the build version, the supported feature levels and the state format.
#[must_use]
pub fn long_version() -> &'static str {
    static TEXT: std::sync::OnceLock<String> = std::sync::OnceLock::new();
    TEXT.get_or_init(|| {
        format!(
            "{}\nfeature levels: {}\nstate format: {}",
            proto::compat::VERSION,
            proto::compat::SUPPORTED,
            state_format::STATE_FORMAT
        )
    })
}

/// Locks `mutex` even if it is poisoned. A panic aborts a daemon, so that happens only in tests.
pub fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use super::boot_id;

    #[test]
    fn boot_id_is_stable() {
        assert_eq!(boot_id().unwrap(), boot_id().unwrap());
    }
}
