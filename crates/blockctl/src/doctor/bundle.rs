//! Writes the support bundle: a compressed tar archive of text files.
//!
//! The bundle never reads a state directory, where the keys are, and all its files pass through [`redact`].

use super::admin_sockets;
use crate::commands::Cli;
use crate::error::from_clap;
use crate::prelude::*;
use clap::Parser;
use dev_cluster::DevCluster;
use diagnosis::{Evidence, redact};
use flate2::Compression;
use flate2::write::GzEncoder;
use std::collections::BTreeMap;
use std::fmt::Display;
use std::io::{self, ErrorKind, Write};
use std::os::unix::net::UnixStream;
use std::process::{Command, Stdio};

/// The directory that the archive unpacks to.
const ROOT: &str = "blockd-bundle";
/// The commands whose JSON describes the cluster, each with the name of its file.
const STATE: [(&str, &[&str]); 14] = [
    ("status", &["status"]),
    ("versions", &["host", "list", "--versions"]),
    ("settings", &["config", "get"]),
    ("orphans", &["drive", "list", "--orphans"]),
    ("events", &["events", "--limit=10000"]),
    ("nodes", &["host", "list"]),
    ("drives", &["drive", "list"]),
    ("volumes", &["volume", "list"]),
    ("trash", &["volume", "list", "--trash"]),
    ("snapshots", &["snapshot", "list"]),
    ("plans", &["plan", "list"]),
    ("jobs", &["job", "list"]),
    ("users", &["user", "list"]),
    ("tokens", &["token", "list"]),
];
/// The number of lines that are taken from the end of a log on this host.
const LOG_LINES: usize = 5000;
const METRICS_TIMEOUT: Duration = Duration::from_secs(3);

fn not_created(path: &Path, error: &io::Error) -> Failure {
    if error.kind() != ErrorKind::AlreadyExists {
        return Failure::io(path.display(), error);
    }
    Failure::new(ErrorCode::BUNDLE_EXISTS, format!("{} already exists", path.display()))
        .cause("a support bundle never replaces a file")
        .fix("choose another name, or delete the file")
}

/// Fails if the bundle cannot be created at `path`, so that the user need not wait for the examination to learn it.
pub fn check_path(path: &Path) -> Result<()> {
    import_export::check_creatable(path).map_err(|error| not_created(path, &error))
}

/// Collects the remaining files and writes the archive. Returns one line for each item that could not be collected.
pub fn write(context: &Context, path: &Path, mut evidence: Evidence, report: &Output) -> Result<Vec<String>> {
    let mut bundle = Bundle::default();
    bundle.add("report.txt", report.render(Format::Table));
    bundle.add("report.json", report.render(Format::Json));
    bundle.add_state(context, &evidence)?;
    bundle.add_daemons(&mut evidence);
    // The logs have been moved to their own files.
    bundle.add("evidence.txt", format!("{evidence:#?}\n"));
    bundle.add_host();
    match context.dev_cluster()? {
        Some(cluster) => bundle.add_dev_cluster(&cluster)?,
        None => bundle.add_installation(),
    }
    if evidence.examinations.is_none() {
        for (number, socket) in (1..).zip(admin_sockets(context)?) {
            bundle.try_add(&format!("host/blockd-{number}.metrics"), metrics_page(&socket));
        }
    }
    bundle.add("missing.txt", bundle.missing.iter().map(|line| format!("{line}\n")).collect());
    bundle.save(path, evidence.now_ms / 1000).map_err(|error| not_created(path, &error))?;
    Ok(bundle.missing)
}

#[derive(Default)]
struct Bundle {
    files: BTreeMap<String, String>,
    missing: Vec<String>,
}

impl Bundle {
    fn add(&mut self, name: &str, text: String) {
        self.files.insert(name.into(), text);
    }

    fn try_add(&mut self, name: &str, text: Result<String, impl Display>) {
        match text {
            Ok(text) => self.add(name, text),
            Err(reason) => self.missing.push(format!("{name}: {reason}")),
        }
    }

    /// Runs the commands of [`STATE`]. They run at the same time, so that their timeouts do not add up.
    fn add_state(&mut self, context: &Context, evidence: &Evidence) -> Result<()> {
        if let Some(error) = &evidence.leader_error {
            self.missing.push(format!("state/ and nodes/: {}", error.message));
            return Ok(());
        }
        let show = evidence.volume_name.as_deref().map(|name| ["volume", "show", "--", name]);
        let commands = STATE.into_iter().chain(show.as_ref().map(|words| ("volume", &words[..])));
        let run = |words: &[&str]| {
            Cli::try_parse_from(["blockctl"].iter().chain(words))
                .map_err(|error| from_clap(&error))?
                .command
                .run(context)
        };
        std::thread::scope(|scope| {
            let threads: Vec<_> =
                commands.map(|(name, words)| (name, scope.spawn(move || run(words)))).collect();
            for (name, thread) in threads {
                let json = match thread.join().expect("commands do not panic") {
                    Err(error) if error.code == ErrorCode::INTERRUPTED => return Err(Failure::interrupted()),
                    result => result.map(|output| output.render(Format::Json)).map_err(|error| error.message),
                };
                self.try_add(&format!("state/{name}.json"), json);
            }
            Ok(())
        })
    }

    /// Moves the logs and metrics that the daemons have sent out of the evidence.
    fn add_daemons(&mut self, evidence: &mut Evidence) {
        let sent = |text: &mut String| {
            Some(std::mem::take(text)).filter(|text| !text.is_empty()).ok_or("the daemon has sent none")
        };
        for (id, metad) in &mut evidence.metads {
            self.try_add(&format!("metads/{id}.log"), sent(&mut metad.info.log));
        }
        for (address, reason) in &evidence.silent_metads {
            self.missing.push(format!("the log of the metadata server at {address}: {reason}"));
        }
        let nodes: Vec<_> = evidence.nodes().map(|node| (node.id, node.name.clone())).collect();
        for (id, name) in nodes {
            match evidence.examinations.iter_mut().flatten().find(|examination| examination.node == id) {
                Some(examination) => {
                    self.try_add(&format!("nodes/{name}.log"), sent(&mut examination.log));
                    self.try_add(&format!("nodes/{name}.metrics"), sent(&mut examination.metrics));
                }
                None => {
                    self.missing.push(format!("the log and metrics of host {name}: it has not responded"))
                }
            }
        }
    }

    fn add_host(&mut self) {
        self.add("host/blockctl-version.txt", format!("{}\n", env!("CARGO_PKG_VERSION")));
        self.try_add("host/kernel-version.txt", std::fs::read_to_string("/proc/version"));
        self.try_add("host/os-release.txt", std::fs::read_to_string("/etc/os-release"));
    }

    fn add_installation(&mut self) {
        for name in ["blockd.toml", "metad.toml"] {
            self.try_add(
                &format!("host/{name}"),
                std::fs::read_to_string(Path::new("/etc/blockd").join(name)),
            );
        }
        self.try_add("host/journal.log", journal(&["--unit=blockd*", "--unit=metad"]));
        self.try_add("host/kernel.log", journal(&["--dmesg", "--priority=warning"]));
    }

    /// Adds the equivalents of an installation's files. The log files include those of daemons that have died.
    fn add_dev_cluster(&mut self, cluster: &DevCluster) -> Result<()> {
        for daemon in cluster.daemons()? {
            let log = cluster.log(daemon);
            let config = log.with_file_name(format!("{}.toml", daemon.role.program()));
            self.try_add(&format!("host/{daemon}.toml"), std::fs::read_to_string(config));
            let tail = |bytes: Vec<u8>| {
                let text = String::from_utf8_lossy(&bytes);
                text.split_inclusive('\n').skip(text.lines().count().saturating_sub(LOG_LINES)).collect()
            };
            self.try_add(&format!("host/{daemon}.log"), std::fs::read(log).map(tail));
        }
        Ok(())
    }

    /// Writes the archive under a temporary name with mode 0600, and then gives it a name that must not exist.
    fn save(&self, path: &Path, mtime_secs: u64) -> io::Result<()> {
        let file = tempfile::NamedTempFile::new_in(import_export::directory_of(path))?;
        let mut archive = tar::Builder::new(GzEncoder::new(file, Compression::default()));
        for (name, text) in &self.files {
            let text = redact(text);
            let mut header = tar::Header::new_gnu();
            header.set_size(text.len() as u64);
            header.set_mode(0o600);
            header.set_mtime(mtime_secs);
            header.set_uid(0);
            header.set_gid(0);
            archive.append_data(&mut header, format!("{ROOT}/{name}"), text.as_bytes())?;
        }
        archive.into_inner()?.finish()?.persist_noclobber(path).map(drop).map_err(|failure| failure.error)
    }
}

/// Returns the most recent entries of the systemd journal that match `filter`.
fn journal(filter: &[&str]) -> io::Result<String> {
    // The journal may be on the drive that is failing.
    let mut command = Command::new("timeout");
    command.args(["20", "journalctl", "--quiet", "--no-pager", "--output=short-iso-precise"]).args(filter);
    let output = command.arg(format!("--lines={LOG_LINES}")).stdin(Stdio::null()).output()?;
    if output.stdout.is_empty() {
        let stderr = String::from_utf8_lossy(&output.stderr);
        return Err(io::Error::other(stderr.lines().next().unwrap_or("journalctl has returned no entries")));
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Reads the metrics of a blockd from its admin socket.
fn metrics_page(socket: &Path) -> io::Result<String> {
    let mut stream = UnixStream::connect(socket)?;
    stream.set_read_timeout(Some(METRICS_TIMEOUT))?;
    stream.write_all(b"GET /metrics HTTP/1.0\r\n\r\n")?;
    let response = io::read_to_string(stream)?;
    response.split_once("\r\n\r\n").map(|(_, body)| body.into()).ok_or_else(|| ErrorKind::InvalidData.into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt;

    #[test]
    fn the_state_commands_parse() {
        for (_, words) in STATE {
            Cli::try_parse_from(["blockctl"].iter().chain(words)).unwrap();
        }
    }

    #[test]
    fn the_archive_is_private_and_redacted_and_replaces_no_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("b.tar.gz");
        let mut bundle = Bundle::default();
        bundle.add("nodes/n1.log", format!("token {}", grpc::pki::generate_api_token()));
        bundle.save(&path, 0).unwrap();
        assert_eq!(path.metadata().unwrap().permissions().mode() & 0o777, 0o600);
        assert_eq!(Bundle::default().save(&path, 0).unwrap_err().kind(), ErrorKind::AlreadyExists);
        assert_eq!(
            (check_path(&path).unwrap_err().code, dir.path().read_dir().unwrap().count()),
            (ErrorCode::BUNDLE_EXISTS, 1)
        );

        let mut archive = tar::Archive::new(flate2::read::GzDecoder::new(std::fs::File::open(path).unwrap()));
        let entry = archive.entries().unwrap().next().unwrap().unwrap();
        assert_eq!(entry.path().unwrap(), Path::new("blockd-bundle/nodes/n1.log"));
        assert_eq!(io::read_to_string(entry).unwrap(), "token [redacted]");
    }
}
