//! Confines QEMU's tools while they read an image that somebody else has made.
//!
//! A tool runs under bubblewrap, in an empty, read-only file system and without a network. It sees the files that were
//! added to its [`Sandbox`], its own program, the system's libraries and `/dev/null`. Without a sandbox, it does not run.
//! `docs/design/security.md#foreign-images` has the reasons.

use crate::Result;
use errors::{ErrorCode, Failure};
use rustix::fs::{Mode, OFlags};
use rustix::process::{Resource, geteuid, getrlimit};
use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{self, Read};
use std::os::fd::OwnedFd;
use std::os::unix::fs::FileTypeExt;
use std::os::unix::net::UnixListener;
use std::os::unix::process::CommandExt;
use std::path::{Component, Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::thread::JoinHandle;

/// The address space of a tool. It includes the stacks of up to 64 threads, and a table cache for each backing file.
const MEMORY_BYTES_MAX: u64 = 4 << 30;
/// The part of a tool's standard error that is kept.
const MESSAGE_BYTES_MAX: u64 = 4 << 10;
/// The number of symbolic links that Linux follows in one path.
const LINKS_MAX: u32 = 40;
const LIBRARIES: [&str; 6] =
    ["/usr/lib", "/usr/lib64", "/usr/local/lib", "/lib", "/lib64", "/etc/ld.so.cache"];
/// Sets the limits, and moves standard input to descriptor 3, where a server expects its listening socket.
const LAUNCHER: &str = r#"ulimit -c 0 && ulimit -v "$1" && shift && exec "$@" 3<&0 </dev/null"#;
/// The arguments with which `setpriv` gives up root. The one capability opens the image, whichever user owns it.
const AS_NOBODY: &str = "--reuid 65534 --regid 65534 --clear-groups --inh-caps -all,+dac_override --ambient-caps +dac_override --";

/// What a tool finds at a path.
#[derive(Clone)]
enum Node {
    /// A directory that holds only other nodes.
    Directory,
    Link(PathBuf),
    File,
    Device,
    /// A file or a directory of the host, with all that it holds.
    Tree,
}

/// The files that a tool may read. Each is at the same path as on the host.
#[derive(Clone, Default)]
pub struct Sandbox {
    /// No path leads through a link or through `..`, so an image cannot choose where bubblewrap mounts a file.
    nodes: BTreeMap<PathBuf, Node>,
}

/// The result of a tool that has ended.
pub struct Output {
    pub status: ExitStatus,
    pub stdout: Vec<u8>,
    /// The beginning of its standard error.
    pub messages: String,
}

impl Sandbox {
    /// Adds the regular file or block device that the user has named.
    pub fn add_source(&mut self, path: &Path) -> io::Result<()> {
        if !fs::metadata(path)?.file_type().is_block_device() {
            return self.add_file(path);
        }
        self.add(path, Node::Device)
    }

    /// Adds a regular file. It refuses anything else without opening it, because that can affect a FIFO or a device.
    pub fn add_file(&mut self, path: &Path) -> io::Result<()> {
        if !fs::metadata(path)?.is_file() {
            return Err(io::Error::other("it is not a regular file"));
        }
        self.add(path, Node::File)
    }

    /// Returns whether `path` leads to a file that was added.
    pub fn contains(&self, path: &Path) -> bool {
        fs::canonicalize(path)
            .is_ok_and(|real| matches!(self.nodes.get(&real), Some(Node::File | Node::Device)))
    }

    /// Opens a file that was added. Names in a tool's output come from the image, so they must be opened only here.
    pub fn open(&self, path: &Path) -> io::Result<File> {
        if !self.contains(path) {
            return Err(io::Error::other("it is not a file of the image"));
        }
        Ok(rustix::fs::open(path, OFlags::RDONLY | OFlags::NONBLOCK | OFlags::CLOEXEC, Mode::empty())?.into())
    }

    fn add(&mut self, path: &Path, node: Node) -> io::Result<()> {
        let real = self.add_route(&std::path::absolute(path)?, &mut 0)?;
        self.nodes.insert(real, node);
        Ok(())
    }

    /// Adds the directories and links that the absolute `path` leads through, and returns the path at which it ends.
    fn add_route(&mut self, path: &Path, links_followed: &mut u32) -> io::Result<PathBuf> {
        let mut real = PathBuf::from("/");
        for component in path.components() {
            if component == Component::ParentDir {
                real.pop();
            }
            let Component::Normal(name) = component else { continue };
            let next = real.join(name);
            let metadata = fs::symlink_metadata(&next)?;
            if metadata.is_symlink() {
                *links_followed += 1;
                if *links_followed > LINKS_MAX {
                    return Err(rustix::io::Errno::LOOP.into());
                }
                let target = fs::read_link(&next)?;
                real = self.add_route(&real.join(&target), links_followed)?;
                self.nodes.insert(next, Node::Link(target));
            } else {
                if metadata.is_dir() {
                    self.nodes.entry(next.clone()).or_insert(Node::Directory);
                }
                real = next;
            }
        }
        Ok(real)
    }

    /// Checks that this host can run `program` in a sandbox, so that later failures can be blamed on the image.
    pub fn check(program: &str) -> Result<()> {
        let output = Sandbox::default().run(program, ["--version"], MESSAGE_BYTES_MAX)?;
        if output.status.success() {
            return Ok(());
        }
        Err(cannot_run(program, &output.messages).fix(
            "run the command as root outside a container, or allow user namespaces; \
             or convert an image that you trust with `qemu-img convert -O raw`, and import the result",
        ))
    }

    /// Runs `program` to its end. Fails if it writes more than `stdout_bytes_max` to its standard output.
    pub fn run(
        &self,
        program: &str,
        arguments: impl IntoIterator<Item = impl AsRef<OsStr>>,
        stdout_bytes_max: u64,
    ) -> Result<Output> {
        let io_error = |error| Failure::io(program, &error);
        let mut process = self.start(program, arguments, None)?;
        let pipe = process.child.stdout.take().expect("it is piped");
        let mut stdout = Vec::new();
        pipe.take(stdout_bytes_max + 1).read_to_end(&mut stdout).map_err(io_error)?;
        if stdout.len() as u64 > stdout_bytes_max {
            let message = format!("{program} has written more than {stdout_bytes_max} bytes about the image");
            return Err(Failure::new(ErrorCode::IMAGE_UNREADABLE, message).fix(
                "if you trust the image, convert it with `qemu-img convert -O raw`, and import the result",
            ));
        }
        let status = process.child.wait().map_err(io_error)?;
        Ok(Output { status, stdout, messages: process.stop() })
    }

    /// Starts `program` in the sandbox. A server gets `listener` by socket activation, so it needs no writable directory.
    ///
    /// The program is killed when the calling thread ends.
    pub fn start(
        &self,
        program: &str,
        arguments: impl IntoIterator<Item = impl AsRef<OsStr>>,
        listener: Option<UnixListener>,
    ) -> Result<Process> {
        let missing = |name: &str| {
            cannot_run(program, &format!("{name} is not installed"))
                .fix("install QEMU's tools and bubblewrap (on Debian: apt-get install qemu-utils bubblewrap)")
        };
        let tool = find_program(program).ok_or_else(|| missing(program))?;
        let bwrap = find_program("bwrap").ok_or_else(|| missing("bwrap"))?;
        let io_error = |error| Failure::io(format!("the sandbox for {program}"), &error);

        // An ordinary user cannot raise a limit.
        let memory_bytes = getrlimit(Resource::As).current.unwrap_or(u64::MAX).min(MEMORY_BYTES_MAX);
        let mut command = Command::new("/bin/sh");
        command.args(["-c", LAUNCHER, "sh", &(memory_bytes >> 10).to_string()]).arg(bwrap);
        // For an ordinary user, bubblewrap adds a user namespace. In one, root could not read other users' images.
        command.args(["--unshare-net", "--unshare-pid", "--unshare-ipc", "--unshare-uts"]);
        command.args(["--new-session", "--die-with-parent", "--cap-drop", "ALL"]);
        let mut sandbox = self.clone();
        let mut line = vec![tool.clone().into_os_string()];
        if geteuid().is_root() {
            let setpriv = find_program("setpriv").ok_or_else(|| missing("setpriv"))?;
            sandbox.add_file(&setpriv).map_err(io_error)?;
            command.args(
                ["CAP_DAC_OVERRIDE", "CAP_SETUID", "CAP_SETGID"].iter().flat_map(|name| ["--cap-add", name]),
            );
            line.splice(
                ..0,
                [setpriv.into_os_string()].into_iter().chain(AS_NOBODY.split(' ').map(Into::into)),
            );
        }
        sandbox.mount(&tool, &mut command).map_err(io_error)?;
        command.arg("--").args(line).args(arguments);

        // glibc would reserve 64 MiB of the address space for each thread.
        command.env_clear().env("MALLOC_ARENA_MAX", "2");
        if let Some(listener) = listener {
            // Process 1 of the namespace is bubblewrap's own.
            command.env("LISTEN_FDS", "1").env("LISTEN_PID", "2");
            command.stdin(OwnedFd::from(listener)).stdout(Stdio::null());
        } else {
            command.stdin(Stdio::null()).stdout(Stdio::piped());
        }
        // In a process group of its own, bubblewrap does not receive the terminal's Ctrl-C.
        let mut child = command.process_group(0).stderr(Stdio::piped()).spawn().map_err(io_error)?;
        let stderr = child.stderr.take().expect("it is piped");
        Ok(Process { child, messages: Some(std::thread::spawn(|| read_messages(stderr))) })
    }

    /// Adds what `tool` itself needs, and appends the options that build the file system to bubblewrap's `command`.
    fn mount(mut self, tool: &Path, command: &mut Command) -> io::Result<()> {
        self.add_file(tool)?;
        for path in LIBRARIES.map(Path::new).into_iter().filter(|path| path.exists()) {
            self.add(path, Node::Tree)?;
        }
        // QEMU tries out file locks on it. Without them, it would read an image that a running guest has open.
        self.add(Path::new("/dev/null"), Node::Device)?;
        // QEMU looks for the data file of a qcow2 image in the working directory, which may have been deleted.
        let working_dir = std::env::current_dir().and_then(|dir| self.add_route(&dir, &mut 0));

        for (path, node) in &self.nodes {
            if path.ancestors().skip(1).any(|dir| matches!(self.nodes.get(dir), Some(Node::Tree))) {
                continue;
            }
            match node {
                Node::Directory => command.arg("--dir"),
                Node::Link(target) => command.arg("--symlink").arg(target),
                Node::File | Node::Tree => command.arg("--ro-bind").arg(path),
                Node::Device => command.arg("--dev-bind").arg(path),
            };
            command.arg(path);
        }
        command.args(["--remount-ro", "/", "--chdir"]).arg(working_dir.unwrap_or_else(|_| "/".into()));
        Ok(())
    }
}

fn cannot_run(program: &str, cause: &str) -> Failure {
    Failure::new(ErrorCode::IMAGE_UNREADABLE, format!("cannot run {program} in a sandbox")).cause(cause)
}

fn find_program(name: &str) -> Option<PathBuf> {
    let dirs = std::env::var_os("PATH").unwrap_or_else(|| "/usr/bin:/bin".into());
    std::env::split_paths(&dirs).map(|dir| dir.join(name)).find(|path| path.is_absolute() && path.is_file())
}

/// Returns the beginning of a tool's standard error, as one line.
fn read_messages(mut stderr: impl Read) -> String {
    let mut kept = Vec::new();
    // The tool must not block on the rest: `qemu-img check` writes a line for each leaked cluster of a usable image.
    let _ = stderr.by_ref().take(MESSAGE_BYTES_MAX).read_to_end(&mut kept);
    let _ = io::copy(&mut stderr, &mut io::sink());
    String::from_utf8_lossy(&kept).trim().replace('\n', "; ")
}

/// A tool in its sandbox. It is killed when dropped.
pub struct Process {
    child: Child,
    messages: Option<JoinHandle<String>>,
}

impl Process {
    /// Kills the tool, and returns the beginning of its standard error.
    pub fn stop(mut self) -> String {
        let messages = self.messages.take();
        drop(self);
        messages.and_then(|reader| reader.join().ok()).unwrap_or_default()
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // It may have exited already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::symlink;

    /// Like the end-to-end tests, these are skipped without their prerequisite, except in CI.
    fn is_available() -> bool {
        let Err(error) = Sandbox::check("bash") else { return true };
        assert!(!std::env::var("CI").is_ok_and(|ci| ci == "true"), "{error}");
        eprintln!("SKIPPED: {error}");
        false
    }

    fn shell(sandbox: &Sandbox, script: &str) -> Output {
        sandbox.run("bash", ["-c", script], 1000).unwrap()
    }

    #[test]
    fn a_tool_reads_only_the_given_files_and_writes_none() {
        if !is_available() {
            return;
        }
        let dir = tempfile::tempdir().unwrap();
        let top = dir.path();
        fs::create_dir_all(top.join("a/b")).unwrap();
        fs::write(top.join("a/given"), "given").unwrap();
        fs::write(top.join("a/secret"), "secret").unwrap();
        symlink("a/b", top.join("link")).unwrap();
        let mut sandbox = Sandbox::default();
        sandbox.add_file(&top.join("link/../given")).unwrap();

        let in_dir = |script: &str| shell(&sandbox, &format!("cd '{}' && {script}", top.display()));
        assert_eq!(in_dir("echo $(<link/../given) a/*").stdout, b"given a/b a/given\n");
        for denied in
            [": <a/secret", ": </etc/passwd", ": </dev/zero", ": >>a/given", ": >new", ": >/usr/lib/new"]
        {
            assert!(!in_dir(denied).status.success(), "{denied}");
        }
        assert!(sandbox.open(&top.join("a/given")).is_ok());
        assert!(sandbox.open(&top.join("a/secret")).is_err());
    }

    #[test]
    fn a_tool_is_never_root_but_reads_a_private_image() {
        if !is_available() {
            return;
        }
        let mut image = tempfile::NamedTempFile::new().unwrap();
        io::Write::write_all(&mut image, b"private").unwrap();
        let mut sandbox = Sandbox::default();
        sandbox.add_file(image.path()).unwrap();

        let uid = if geteuid().is_root() { 65534 } else { geteuid().as_raw() };
        let output = shell(&sandbox, &format!("echo $EUID $(<'{}')", image.path().display()));
        assert_eq!(
            String::from_utf8_lossy(&output.stdout),
            format!("{uid} private\n"),
            "{}",
            output.messages
        );
    }

    #[test]
    fn a_tool_has_no_network_and_bounded_memory_and_output() {
        if !is_available() {
            return;
        }
        let sandbox = Sandbox::default();
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let connect = format!(": </dev/tcp/127.0.0.1/{}", listener.local_addr().unwrap().port());
        assert!(shell(&sandbox, &connect).messages.contains("Connection refused"));

        assert!(!shell(&sandbox, "ulimit -v unlimited").status.success());
        assert!(sandbox.run("yes", ["endless"], 1000).is_err());
        let talkative = shell(&sandbox, "printf %0200000d 0 >&2");
        assert!(talkative.status.success());
        assert_eq!(talkative.messages.len() as u64, MESSAGE_BYTES_MAX);
    }
}
