//! Starts mappers, and keeps the options of persistent mappings.

use crate::directory::{Directory, ignore_missing};
use crate::program;
use crate::record::Options;
use anyhow::{Context, Result};
use os::files;
use std::fs::{self, File};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

/// The admin socket of the packaged blockd.
pub const DEFAULT_SOCKET: &str = "/run/blockd/admin.sock";
/// Holds `INSTANCE.json` with the [`Options`] of each persistent mapping.
const PERSISTENT_DIR: &str = "/etc/blockd/map";
const START_TIMEOUT: Duration = Duration::from_secs(10);
const SYSTEMCTL_TIMEOUT: Duration = Duration::from_secs(10);

/// Returns the path of `blockd-map`, which is installed beside `blockctl`.
pub fn mapper_program() -> PathBuf {
    std::env::current_exe().unwrap_or_default().with_file_name("blockd-map")
}

fn is_packaged(directory: &Directory) -> bool {
    directory.admin_socket == Path::new(DEFAULT_SOCKET)
}

/// Returns whether the socket is that of the packaged blockd, and the host has joined a cluster.
pub fn is_member(admin_socket: &Path) -> bool {
    admin_socket == Path::new(DEFAULT_SOCKET) && Path::new("/etc/blockd/blockd.toml").exists()
}

/// Returns whether the mapping belongs to the packaged blockd or mapping service, on a host that systemd has booted.
pub fn uses_systemd(directory: &Directory) -> bool {
    let needed = ["/run/systemd/system", "/lib/systemd/system/blockd-map@.service"];
    let is_remote = || directory.load().ok().flatten().is_some_and(|record| record.options.is_remote());
    is_packaged(directory)
        && needed.iter().all(|path| Path::new(path).exists())
        && (is_member(&directory.admin_socket) || is_remote())
}

fn systemctl(verb: &str, directory: &Directory) -> Result<()> {
    // A reload would take long on a host with many units, and the links matter only at the next boot.
    let unit = format!("blockd-map@{}.service", directory.instance);
    program::run(Command::new("systemctl").args(["--no-reload", verb, &unit])).map(drop)
}

/// Returns the command or file that shows the mapper's log.
pub fn log_location(directory: &Directory) -> String {
    match uses_systemd(directory) {
        true => format!("journalctl -u blockd-map@{}", directory.instance),
        false => directory.log().display().to_string(),
    }
}

/// Starts the mapper, as a service if possible. It has taken its lock, or has exited, when this returns.
pub fn start(directory: &Directory) -> Result<()> {
    if uses_systemd(directory) { systemctl("start", directory) } else { start_detached(directory) }
}

/// Like [`start`], but never through systemd, which would wait for a blockd that is starting or stopping.
pub fn start_detached(directory: &Directory) -> Result<()> {
    let path = directory.log();
    let mapper = mapper_program();
    let log =
        File::options().create(true).append(true).open(&path).with_context(|| path.display().to_string())?;
    let mut command = Command::new(&mapper);
    command.arg("--socket").arg(&directory.admin_socket).arg("--").arg(&directory.name);
    // In its own process group, the mapper does not receive the terminal's signals.
    command.current_dir("/").process_group(0).env_remove("NOTIFY_SOCKET");
    command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(log);
    let mut child = command.spawn().with_context(|| format!("cannot run {}", mapper.display()))?;
    program::wait_until(START_TIMEOUT, || directory.has_mapper() || !matches!(child.try_wait(), Ok(None)));
    // The mapping service runs for long, and would otherwise collect zombies.
    std::thread::spawn(move || child.wait());
    Ok(())
}

fn options_file(directory: &Directory) -> PathBuf {
    Path::new(PERSISTENT_DIR).join(format!("{}.json", directory.instance))
}

/// Returns whether the mapping is created again at boot.
pub fn is_persistent(directory: &Directory) -> bool {
    is_packaged(directory) && options_file(directory).exists()
}

/// Returns the saved options of a persistent mapping, or `None` for any other.
pub fn persistent_options(directory: &Directory) -> Result<Option<Options>> {
    let path = options_file(directory);
    let load = || Ok::<_, anyhow::Error>(serde_json::from_str(&fs::read_to_string(&path)?)?);
    is_persistent(directory).then(load).transpose().with_context(|| path.display().to_string())
}

/// Makes systemd map the volume at every boot.
pub fn persist(directory: &Directory, options: &Options) -> Result<()> {
    let text = serde_json::to_string_pretty(options)? + "\n";
    fs::create_dir_all(PERSISTENT_DIR)
        .and_then(|()| {
            files::replace(Path::new(PERSISTENT_DIR), &format!("{}.json", directory.instance), &text)
        })
        .context(PERSISTENT_DIR)?;
    systemctl("enable", directory)
}

/// Undoes [`persist`].
pub fn forget(directory: &Directory) -> Result<()> {
    if uses_systemd(directory) {
        systemctl("disable", directory)?;
    }
    ignore_missing(fs::remove_file(options_file(directory))).context(PERSISTENT_DIR)
}

/// Returns whether systemd is stopping the host.
#[must_use]
pub fn host_is_shutting_down() -> bool {
    let state = program::output(Command::new("systemctl").arg("is-system-running"), SYSTEMCTL_TIMEOUT);
    state.is_ok_and(|state| state.stdout.starts_with(b"stopping"))
}
