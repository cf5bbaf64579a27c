//! Builds the image of the appliance, and runs `reader.pl` and its QEMU under bubblewrap.
//!
//! The sandbox has no network, sees no other process, and cannot gain privileges. Its file system has the host's `/usr`,
//! the image and the sockets of one point, all read-only, and a small `/tmp`. The image is built outside the sandbox, so a
//! compromised appliance leaves nothing for the next one.

use crate::Result;
use errors::{ErrorCode, Failure};
use std::env::consts::ARCH;
use std::fs::{self, File};
use std::io::{self, Read};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc;
use std::thread::JoinHandle;

/// The place of the directory with the sockets inside the sandbox.
pub const POINT_DIR: &str = "/point";
/// The size of `/tmp`, which takes the appliance's writes to its own image, and the names of one folder.
const TMP_BYTES: u64 = 384 << 20;
/// The address space of each process. Without KVM, QEMU reserves 1 GiB for translated code.
const ADDRESS_SPACE_BYTES: u64 = 4 << 30;
/// The part of a program's standard error that is kept.
const MESSAGE_BYTES_MAX: u64 = 2 << 10;
const LAUNCHER: &str = r#"ulimit -c 0 && ulimit -v "$1" && shift && exec nice bwrap "$@""#;
const NAMESPACES: &str = "--unshare-net --unshare-pid --unshare-ipc --unshare-uts --unshare-cgroup-try";
const AS_NOBODY: &str = "setpriv --reuid 65534 --regid 65534 --clear-groups --inh-caps -all --";
const ENVIRONMENT: [(&str, &str); 5] = [
    ("PATH", "/usr/bin:/usr/sbin:/bin"),
    ("LIBGUESTFS_BACKEND", "direct"),
    ("LIBGUESTFS_PATH", "/image"),
    ("LIBGUESTFS_CACHEDIR", "/tmp"),
    // glibc would reserve 64 MiB of the address space for each thread.
    ("MALLOC_ARENA_MAX", "2"),
];

/// Returns the error for a host on which no appliance starts.
pub fn cannot_start(cause: impl AsRef<str>) -> Failure {
    let host = os::host_name().unwrap_or_default();
    Failure::new(ErrorCode::NO_FILE_DAEMON, format!("host {host} cannot start the VM that reads files"))
        .cause(cause)
        .fix("on that host, see `journalctl -u blockd-files`, and check that /boot has a kernel with its modules")
}

/// Returns the directory with the appliance's image. It is built from the host's packages if one of them has changed.
pub fn prepare_image(cache_dir: &Path) -> Result<PathBuf> {
    let failed = |error: io::Error| {
        cannot_start(format!("supermin cannot build it in {}: {error}", cache_dir.display()))
    };
    let lock = File::create(cache_dir.join("lock")).map_err(failed)?;
    lock.lock().map_err(failed)?;

    let image = cache_dir.join("image");
    let mut supermin = Command::new("supermin");
    supermin.args(["--build", "--if-newer", "--copy-kernel", "--format", "ext2", "--host-cpu", ARCH]);
    supermin.arg(format!("/usr/lib/{ARCH}-linux-gnu/guestfs/supermin.d")).arg("-o").arg(&image);
    let output = supermin.stdin(Stdio::null()).output().map_err(failed)?;
    if !output.status.success() {
        return Err(failed(io::Error::other(
            String::from_utf8_lossy(&output.stderr).trim().replace('\n', " "),
        )));
    }

    // This file makes libguestfs use the image as it is.
    File::options().append(true).create(true).open(image.join("README.fixed")).map_err(failed)?;
    Ok(image)
}

/// The processes in a sandbox. Dropping this kills them.
pub struct Sandbox {
    child: Child,
    messages: Option<JoinHandle<String>>,
}

impl Sandbox {
    /// Starts `reader.pl`, with `stream` as its standard input and output. `point_dir` has the sockets of the disks.
    pub fn start(image: &Path, point_dir: &Path, stream: UnixStream) -> io::Result<Sandbox> {
        fs::write(point_dir.join("reader.pl"), include_str!("reader.pl"))?;
        let mut command = confined(image, point_dir);
        command.arg("perl").arg(format!("{POINT_DIR}/reader.pl"));
        command
            .stdin(OwnedFd::from(stream.try_clone()?))
            .stdout(OwnedFd::from(stream))
            .stderr(Stdio::piped());

        // The sandbox dies with the thread that has started it, so that thread must outlive the current request.
        let (sender, started) = mpsc::channel();
        let messages = std::thread::Builder::new().name("sandbox".into()).spawn(move || {
            let mut child = command.spawn();
            // Otherwise the stream would not end with the sandbox.
            drop(command);
            let stderr = child.as_mut().ok().and_then(|child| child.stderr.take());
            let _ = sender.send(child);
            stderr.map(read_messages).unwrap_or_default()
        })?;
        Ok(Sandbox { child: started.recv().map_err(io::Error::other)??, messages: Some(messages) })
    }

    /// Kills the processes, and returns the beginning of their standard error.
    pub fn stop(&mut self) -> String {
        // They may have exited already.
        let _ = self.child.kill();
        let _ = self.child.wait();
        self.messages.take().and_then(|thread| thread.join().ok()).unwrap_or_default()
    }
}

impl Drop for Sandbox {
    fn drop(&mut self) {
        self.stop();
    }
}

/// Returns a command that runs its further arguments in the sandbox.
fn confined(image: &Path, point_dir: &Path) -> Command {
    let mut command = Command::new("/bin/sh");
    command.args(["-c", LAUNCHER, "sh", &(ADDRESS_SPACE_BYTES >> 10).to_string()]);
    command.env_clear().envs(ENVIRONMENT);
    command.args(NAMESPACES.split(' ')).args(["--new-session", "--die-with-parent", "--cap-drop", "ALL"]);

    command.args(["--ro-bind", "/usr", "/usr", "--perms", "755", "--dir", "/etc"]);
    command.args(["--ro-bind", "/etc/ld.so.cache", "/etc/ld.so.cache"]);
    for dir in ["/bin", "/sbin", "/lib", "/lib64"] {
        match fs::read_link(dir) {
            Ok(target) => command.arg("--symlink").arg(target).arg(dir),
            Err(_) => command.args(["--ro-bind-try", dir, dir]),
        };
    }
    command.arg("--ro-bind").arg(image).arg("/image").arg("--ro-bind").arg(point_dir).arg(POINT_DIR);
    command.args(["--perms", "1777", "--size", &TMP_BYTES.to_string(), "--tmpfs", "/tmp"]);
    command.args(["--perms", "755", "--dir", "/var", "--symlink", "../tmp", "/var/tmp"]);
    command.args(["--dev", "/dev", "--dev-bind-try", "/dev/kvm", "/dev/kvm"]);
    command.args(["--remount-ro", "/dev", "--remount-ro", "/", "--chdir", "/"]);

    // The packaged daemon is an ordinary user. Root starts it only for a development cluster.
    if rustix::process::geteuid().is_root() {
        command.args(["--cap-add", "CAP_SETUID", "--cap-add", "CAP_SETGID", "--"]).args(AS_NOBODY.split(' '));
    } else {
        command.args(["--unshare-user", "--disable-userns", "--"]);
    }
    command
}

fn read_messages(mut stderr: impl Read) -> String {
    let mut kept = Vec::new();
    // The programs must not block on the rest.
    let _ = stderr.by_ref().take(MESSAGE_BYTES_MAX).read_to_end(&mut kept);
    let _ = io::copy(&mut stderr, &mut io::sink());
    crate::names::escape(String::from_utf8_lossy(&kept).trim().replace('\n', "; ").as_bytes())
}
