//! A cluster with a file daemon, and the requests that the tests send to it.

use anyhow::{Context, Result, ensure};
use client::control::{Control, Rpc, RpcResult};
use client::v1::{self, FileEnd, FileEntry, FilePart, FileVersion};
use e2e::clock::{Clock, MINUTE_MS};
use e2e::{Cluster, Host, Json, Outcome, Process, Run, binaries, eventually, prerequisites, shares};
use std::fs::{self, File};
use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant};
use tokio::runtime::Runtime;
use tonic::Streaming;

/// How long a daemon may take to announce itself, in seconds.
const START_TIMEOUT_SECS: u64 = 300;
/// A minute that has not been recorded this long after its start stays a gap.
const RECORDED_WITHIN: Duration = Duration::from_secs(25);
/// Hundreds of minutes would take too long at the interval of [`e2e::wait_until`].
const POLL_INTERVAL: Duration = Duration::from_millis(25);

/// Installs libguestfs, and a kernel for its appliance, unless they are there.
fn install_prerequisites() -> Result<()> {
    const PACKAGES: &str = "libguestfs-perl libguestfs-xfs";
    prerequisites::require(&["bwrap", "mke2fs", "debugfs", "qemu-img"])?;
    if !Command::new("dpkg").arg("--status").words(PACKAGES).outcome()?.status.success() {
        prerequisites::apt_install(PACKAGES)?;
    }

    let mut boot_files = fs::read_dir("/boot")?.flatten();
    if !boot_files.any(|file| file.file_name().to_string_lossy().starts_with("vmlinuz-")) {
        prerequisites::apt_install("linux-image-cloud-amd64")?;
    }
    Ok(())
}

/// Returns a directory that all tests share, so that an appliance is built only once.
pub fn cache_dir(name: &str) -> Result<PathBuf> {
    let dir = binaries::target_dir().join("appliances").join(name);
    fs::create_dir_all(&dir)?;
    Ok(dir)
}

/// A client of the cluster's API.
pub struct Api {
    pub control: Control,
    pub runtime: Runtime,
}

impl Api {
    pub fn new(cluster: &Cluster) -> Result<Api> {
        let sockets = shares::metad_sockets(cluster).map(|socket| socket.display().to_string());
        let control = Control::new(sockets.into(), Duration::from_secs(60))?;
        Ok(Api {
            control: control.with_attempt_timeout(Duration::from_secs(30)),
            runtime: tokio::runtime::Builder::new_current_thread().enable_all().build()?,
        })
    }

    /// Makes a call, and collects its complete response.
    fn collect<R: Clone>(
        &self,
        request: &R,
        method: impl AsyncFn(&mut Rpc, R) -> RpcResult<Streaming<FilePart>> + Copy,
    ) -> Result<Response> {
        // The call is refused until a new daemon has announced itself.
        let open = || Ok(self.runtime.block_on(self.control.call(request.clone(), method))?);
        let mut parts = eventually(START_TIMEOUT_SECS, open)?;

        let mut entries = Vec::new();
        let mut versions = Vec::new();
        loop {
            let part = self.runtime.block_on(parts.message())?.context("the response has no end")?;
            entries.extend(part.entries);
            versions.extend(part.version);
            if let Some(end) = part.end {
                return Ok(Response { entries, versions, end });
            }
        }
    }

    pub fn list(&self, guest: &str, point: &str, path: &str) -> Result<Response> {
        let request = v1::ListFilesRequest {
            name: guest.into(),
            point: point.into(),
            path: path.into(),
            ..Default::default()
        };
        self.collect(&request, Rpc::list_files)
    }

    /// Searches for the versions of a file, beginning with the point `from`, or with the newest if that is empty.
    pub fn versions(&self, guest: &str, path: &str, from: &str) -> Result<Response> {
        let request = v1::ListFileVersionsRequest {
            name: guest.into(),
            path: path.into(),
            from: from.into(),
            ..Default::default()
        };
        self.collect(&request, Rpc::list_file_versions)
    }

    pub fn raft_term(&self) -> Result<u64> {
        let status = self.runtime.block_on(self.control.call(v1::StatusRequest::default(), Rpc::status))?;
        Ok(status.metad.context("the status lacks the Raft group")?.term)
    }
}

/// The parts of a complete response.
pub struct Response {
    pub entries: Vec<FileEntry>,
    pub versions: Vec<FileVersion>,
    pub end: FileEnd,
}

/// One node with a backup daemon, the repository `r` and a file daemon.
pub struct Site {
    pub daemon: Process,
    pub api: Api,
    pub cluster: Cluster,
    clock: Clock,
}

impl Site {
    pub fn start() -> Result<Site> {
        install_prerequisites()?;
        let mut host = Host::optimized()?;
        let clock = Clock::install(&mut host)?;
        let cluster = host.cluster(1).drive_size("2GiB").set("trash=1d").start()?;
        cluster.ctl("dev up --backup")?;
        cluster.ctl(&format!("repository add r {}", cluster.path("repo").display()))?;
        Ok(Site { daemon: start_daemon(&cluster)?, api: Api::new(&cluster)?, cluster, clock })
    }

    pub fn destroy(self) -> Result<()> {
        drop(self.daemon);
        self.cluster.destroy()
    }

    /// Makes the image file `image` with an ext4 file system that has the contents of the directory `files`.
    pub fn make_ext4(&self, size: &str) -> Result<()> {
        let options = "-q -t ext4 -b 4096 -E lazy_itable_init=1,lazy_journal_init=1 -d files image";
        self.cluster.program("mke2fs").words(options).arg(size).run().map(drop)
    }

    /// Creates the volume `v` from [`Site::make_ext4`], with the snapshot `s`.
    pub fn import_ext4(&self, size: &str) -> Result<()> {
        let cluster = &self.cluster;
        self.make_ext4(size)?;
        cluster.create_volume("v", &format!("{} --copies 1", fs::metadata(cluster.path("image"))?.len()))?;

        let convert = "convert -n --target-is-zero -f raw -O raw image";
        cluster.program("qemu-img").words(convert).arg(cluster.uri("n1", "v")).run()?;
        cluster.wait("v", "detached")?;
        cluster.ctl("snapshot create v@s").map(drop)
    }

    /// Runs `blockctl file get`, which writes the file `download`.
    pub fn try_get(&self, guest: &str, point: &str, path: &str) -> Result<Outcome> {
        if self.cluster.path("download").exists() {
            fs::remove_file(self.cluster.path("download"))?;
        }
        eventually(START_TIMEOUT_SECS, || {
            let outcome =
                self.cluster.command("file get --output download").args([guest, point, path]).outcome()?;
            ensure!(!outcome.stderr.contains("E2870"), "{outcome}");
            Ok(outcome)
        })
    }

    /// Downloads a small file, and returns its contents.
    pub fn get(&self, guest: &str, point: &str, path: &str) -> Result<Vec<u8>> {
        self.try_get(guest, point, path)?.success()?;
        Ok(fs::read(self.cluster.path("download"))?)
    }

    /// Skips to the next minute of which all these volumes get a point, and returns its date.
    pub fn next_minute(&self, volumes: &[&str]) -> Result<u64> {
        eventually(300, || {
            let minute_ms = self.clock.skip_to_next(MINUTE_MS)?;
            // If the uptime fell far behind, the cluster would see a jump of the date.
            if minute_ms.is_multiple_of(5 * MINUTE_MS) {
                self.clock.catch_up();
            }

            let deadline = Instant::now() + RECORDED_WITHIN;
            for volume in volumes {
                while self.last_minute_ms(volume)? < minute_ms {
                    ensure!(Instant::now() < deadline, "{volume} has no point of this minute");
                    std::thread::sleep(POLL_INTERVAL);
                }
            }
            Ok(minute_ms)
        })
    }

    /// Returns the date of the volume's newest minute, or 0.
    fn last_minute_ms(&self, volume: &str) -> Result<u64> {
        let shown = self.cluster.show(volume)?;
        let newest = shown["rewind"]["ranges"].as_array().and_then(|ranges| ranges.last());
        newest.map_or(Ok(0), |range| range.uint("last_ms"))
    }
}

/// Starts the file daemon of `n1`. Its log is `files-n1.log` in the cluster's work directory.
fn start_daemon(cluster: &Cluster) -> Result<Process> {
    let status = cluster.json("dev status")?;
    let backup_daemon = status.list("processes")?.iter().find(|process| process["name"] == "b1");
    let backup_socket = backup_daemon.context("the cluster has no backup daemon")?.string("socket")?;

    let mut command = cluster.host().command("blockd-files");
    // The library of the test's clock does not exist in the appliance's sandbox.
    command.env_remove("LD_PRELOAD");
    for socket in shares::metad_sockets(cluster) {
        command.arg("--metad-socket").arg(socket);
    }
    command.arg("--blockd-socket").arg(cluster.admin_socket("n1")).args(["--backup-socket", backup_socket]);
    fs::create_dir(cluster.path("run"))?;
    command.arg("--runtime-dir").arg(cluster.path("run")).arg("--cache-dir").arg(cache_dir("daemon")?);

    let log = File::create(cluster.path("files-n1.log"))?;
    command.stdout(log.try_clone()?).stderr(log).start_uncaptured()
}
