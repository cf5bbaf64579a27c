//! Mounts the share of a NAS for one process alone.
//!
//! The mount is in no mount table, and only a file descriptor leads to it. No other program can therefore hang on it or
//! unmount it, and no local directory can take its place. The kernel removes it when the descriptor is closed.

use crate::folder::{self, Folder};
use crate::protocol::{self, Request, forbidden, reply};
use os::channel::Channel;
use protection_rules::backups::share::{Protocol, Share};
use rustix::fs::{Mode, OFlags};
use serde::{Deserialize, Serialize};
use std::io::{self, Read};
use std::os::fd::OwnedFd;
use std::process::{Command, Output, Stdio};

/// The folder in the share that holds the repository. The share may have other contents.
pub const FOLDER: &str = "blockd";
/// `nosharecache` keeps the mount apart from Proxmox VE's own, and `nolock` avoids the need for `rpc.statd`.
const NFS_OPTIONS: &str = "nosuid,nodev,noexec,hard,noac,lookupcache=none,nosharecache,nolock,retry=0";
/// With `nosharesock`, each mount logs in by itself, so a test of the credentials cannot pass on an old session.
const SMB_OPTIONS: &str = "nosuid,nodev,noexec,hard,actimeo=0,cache=none,nohandlecache,nolease,nosharesock";
/// Runs the mount helper in its arguments, reports success with one byte, and waits for the end of its input.
/// [`Folder`] follows none of the server's links. With `nosymfollow`, the kernel would not either.
const SCRIPT: &str = r#"timeout -s KILL 25 "$@" < /dev/null >&2
mount -n -i -c -o remount,bind,nosuid,nodev,noexec,nosymfollow none /mnt >&2
cd /mnt
echo
read -r _"#;
/// The exit status of [`SCRIPT`] if the helper is not installed.
const NOT_INSTALLED: i32 = 127;
/// The exit status of [`SCRIPT`] if the helper has run out of time.
const KILLED: i32 = 137;

/// Why a share has not been mounted.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Failure {
    /// This process is not root, and has no helper.
    NotRoot,
    /// The mount could not be tried, for the reason in the text.
    Host(String),
    /// `mount.nfs` or `mount.cifs` is missing.
    NotInstalled,
    /// The mount has failed, for the reason in the text.
    Server(String),
}

/// Mounts the share at `url`, and returns its top. [`Share::parse`] describes the URL and the user. This takes up to half
/// a minute.
///
/// # Errors
/// See [`Failure`].
pub fn mount(url: &str, user: &str, password: &str) -> Result<Folder, Failure> {
    let failed = |error: io::Error| Failure::Host(error.to_string());
    if !protocol::is_configured() {
        return Ok(Folder::local(mount_here(&parse(url, user).map_err(failed)?, password)?.into()));
    }

    let request = Request::MountShare { url: url.into(), user: user.into(), password: password.into() };
    let channel = protocol::send_to_service(&request).map_err(failed)?;
    let (failure, _) = protocol::receive::<Option<Failure>>(&channel).map_err(failed)?;
    failure.map_or_else(|| Ok(Folder::remote(channel)), Err)
}

/// Serves `MountShare`.
pub(crate) fn serve(channel: &Channel, url: &str, user: &str, password: &str) -> io::Result<()> {
    match parse(url, user).map(|share| mount_here(&share, password)) {
        Ok(Ok(top)) => {
            reply(channel, Ok(None::<Failure>))?;
            folder::server::serve_share(channel, top.into())
        }
        failed => reply(channel, failed.map(Result::err)),
    }
}

fn parse(url: &str, user: &str) -> io::Result<Share> {
    let share = Share::parse(url, user).map_err(|failure| forbidden(failure.message))?;
    share.ok_or_else(|| forbidden("the URL is not that of a share"))
}

fn mount_here(share: &Share, password: &str) -> Result<OwnedFd, Failure> {
    if !rustix::process::geteuid().is_root() {
        return Err(Failure::NotRoot);
    }
    let (top, output) =
        run_script(command(share, password)).map_err(|error| Failure::Host(error.to_string()))?;
    top.ok_or_else(|| match output.status.code() {
        Some(KILLED) => Failure::Server("the server does not respond".into()),
        Some(NOT_INSTALLED) => Failure::NotInstalled,
        _ => {
            let messages = String::from_utf8_lossy(&output.stderr);
            Failure::Server(format!("{:.1000}", messages.lines().next().unwrap_or("the mount has failed")))
        }
    })
}

fn command(share: &Share, password: &str) -> Command {
    let mut command = Command::new("unshare");
    // As a slave, the namespace does not keep the host from unmounting its own file systems meanwhile.
    command.args(["--mount", "--propagation", "slave", "sh", "-ec", SCRIPT, "sh"]);
    let path = std::env::var("PATH").unwrap_or_else(|_| "/usr/bin:/bin".into());
    command.current_dir("/").env_clear().env("PATH", format!("{path}:/usr/sbin:/sbin"));
    let (helper, options) = match share.protocol {
        Protocol::Nfs => ("mount.nfs", NFS_OPTIONS.to_owned()),
        Protocol::Smb => {
            // Every user can read the arguments of root's processes, but not their environment.
            command.env("PASSWD", password);
            ("mount.cifs", format!("{SMB_OPTIONS},{}", share.login.join(",")))
        }
    };
    command.args([helper, share.source.as_str(), "/mnt", "-n", "-o", options.as_str()]);
    command
}

/// Runs [`SCRIPT`], and opens its mount if it succeeds. Its namespace ends with it, which detaches the mount.
fn run_script(mut command: Command) -> io::Result<(Option<OwnedFd>, Output)> {
    let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
    let is_mounted = child.stdout.take().is_some_and(|mut stdout| stdout.read_exact(&mut [0]).is_ok());
    let path = format!("/proc/{}/cwd", child.id());
    let opened = is_mounted.then(|| rustix::fs::open(path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty()));
    // This closes the script's input first.
    let output = child.wait_with_output()?;
    Ok((opened.transpose()?, output))
}
