//! A real S3 server. `cargo xtask verify --suite backups` installs it and runs these tests.

use std::net::TcpListener;
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use super::proxy::WeakLink;
use super::*;

const KEY_ID: &str = "GK0123456789abcdef01234567";
const SECRET: &str = "0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef";

struct Garage {
    directory: TempDir,
    port: u16,
    server: Option<Child>,
}

impl Garage {
    fn new() -> Self {
        let directory = TempDir::new().unwrap();
        let listeners = [(); 2].map(|()| TcpListener::bind("127.0.0.1:0").unwrap());
        let [port, rpc] = listeners.map(|listener| listener.local_addr().unwrap().port());
        let path = directory.path().display();
        let config = format!(
            "metadata_dir = '{path}/meta'\ndata_dir = '{path}/data'\ndb_engine = 'sqlite'\n\
             replication_factor = 1\ncompression_level = 'none'\nrpc_bind_addr = '127.0.0.1:{rpc}'\n\
             rpc_public_addr = '127.0.0.1:{rpc}'\nrpc_secret = '{SECRET}'\n\
             [s3_api]\ns3_region = 'garage'\napi_bind_addr = '127.0.0.1:{port}'\n"
        );
        std::fs::write(directory.path().join("garage.toml"), config).unwrap();
        let mut garage = Self { directory, port, server: None };
        garage.start();
        let node = garage.admin("node id -q");
        garage.admin(&format!("layout assign -z zone -c 10G {}", node.split('@').next().unwrap()));
        garage.admin("layout apply --version 1");
        garage.admin("bucket create backups");
        garage.admin(&format!("key import --yes {KEY_ID} {SECRET}"));
        garage.admin(&format!("bucket allow --read --write backups --key {KEY_ID}"));
        garage
    }

    fn command(&self, arguments: &str) -> Command {
        let mut command = Command::new("garage");
        command.arg("-c").arg(self.directory.path().join("garage.toml")).args(arguments.split(' '));
        command
    }

    /// Repeats a command until the server is ready for it.
    fn admin(&self, arguments: &str) -> String {
        let deadline = Instant::now() + Duration::from_secs(60);
        loop {
            let output = self.command(arguments).output().unwrap();
            if output.status.success() {
                return String::from_utf8(output.stdout).unwrap();
            }
            assert!(Instant::now() < deadline, "{arguments}: {}", String::from_utf8_lossy(&output.stderr));
            std::thread::sleep(Duration::from_millis(100));
        }
    }

    fn start(&mut self) {
        let server = self.command("server").stdout(Stdio::null()).stderr(Stdio::null()).spawn();
        self.server = Some(server.expect("garage must be in the PATH"));
        self.admin("status");
    }

    fn kill(&mut self) {
        if let Some(mut server) = self.server.take() {
            server.kill().unwrap();
            server.wait().unwrap();
        }
    }

    fn location(&self, url: &str) -> Location {
        Location {
            endpoint: Some(format!("http://127.0.0.1:{}", self.port)),
            region: Some("garage".into()),
            access_key_id: Some(KEY_ID.into()),
            secret_access_key: Some(SECRET.into()),
            allow_http: true,
            ..Location::new(url)
        }
    }
}

impl Drop for Garage {
    fn drop(&mut self) {
        self.kill();
    }
}

#[tokio::test]
#[ignore = "needs garage"]
async fn backups_on_s3_restore_exactly() {
    let garage = Garage::new();
    let key = Key::generate();
    let location = garage.location("s3://backups/site/one");
    for missing in [&location, &garage.location("s3://no-such-bucket")] {
        let error = Repository::open(missing, &key).await.unwrap_err();
        assert!(matches!(error, Error::NoRepository { .. }), "{error}");
    }
    Repository::init(&location, &key).await.unwrap();
    assert!(matches!(Repository::init(&location, &key).await, Err(Error::AlreadyExists { .. })));
    assert!(matches!(Repository::open(&location, &Key::generate()).await, Err(Error::WrongKey { .. })));
    let forged = Location { secret_access_key: Some("wrong".into()), ..location.clone() };
    assert!(matches!(Repository::open(&forged, &key).await, Err(Error::Denied { .. })));
    let repository = Repository::open(&location, &key).await.unwrap();
    twenty_backups(&repository, 16).await;
    one_percent(&repository, 100).await;
}

#[tokio::test]
#[ignore = "needs garage"]
async fn a_bucket_far_above_its_quota_can_be_pruned() {
    let garage = Garage::new();
    let location = garage.location("s3://backups");
    let locked = Location { lock_ms: Some(60_000), ..location.clone() };
    let error = Repository::init(&locked, &Key::generate()).await.unwrap_err();
    assert!(error.to_string().contains("does not have Object Lock"), "{error}");
    let repository = Repository::init(&location, &Key::generate()).await.unwrap();
    let backup = back_up(&repository, "v", &Rng::new(1).bytes(4 << 20), None).await;
    garage.admin("bucket set-quotas backups --max-size 1MiB");
    // The server counts the usage in the background.
    let deadline = Instant::now() + Duration::from_secs(60);
    while repository.put_marker(&format::unique()).await.is_ok() {
        assert!(Instant::now() < deadline, "the quota is not enforced");
    }
    prune(&repository, &[&backup]).await.unwrap();
    assert_eq!(repository.usage().await.unwrap(), Usage::default());
}

#[tokio::test]
#[ignore = "needs garage"]
async fn every_backup_in_a_faulty_bucket_restores_or_is_reported() {
    let garage = Garage::new();
    let mut tally = corruption::Tally::new();
    for seed in corruption::seeds(3) {
        corruption::survive_faults(&garage.location(&format!("s3://backups/{seed}")), seed, &mut tally).await;
    }
    println!("{tally:?}");
}

/// Compared with a chunk, the link lasts as long as one of 4 Mbit/s that is reset every 30 s. A full pack never fits.
#[tokio::test]
#[ignore = "needs garage"]
async fn backups_and_restores_advance_over_a_link_that_keeps_resetting() {
    const GEOMETRY: Geometry = Geometry { chunk_size: 256 << 10, page_entries: 1024 };
    let garage = Garage::new();
    let key = Key::generate();
    let direct = garage.location("s3://backups");
    let observer = Repository::init_with(&direct, &key, GEOMETRY, Format::Patched).await.unwrap();
    let (link, endpoint) = WeakLink::start(garage.port, 14 * GEOMETRY.chunk_size);
    let repository = Repository::open(&Location { endpoint: Some(endpoint), ..direct }, &key).await.unwrap();

    let data = Rng::new(1).bytes(192 * to_usize(GEOMETRY.chunk_size));
    let size = data.len() as u64;
    let (request, image) = (request("v", data.len(), None), Image::new(&data, &[]));
    let control = Control::default();
    let watch = async {
        loop {
            // The progress is read first, and stored data only grows.
            let done = control.progress().done;
            assert!(
                done <= observer.usage().await.unwrap().bytes,
                "the progress counts data that is not stored"
            );
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    let backup = tokio::select! {
        result = repository.backup(&request, &image, &control) => result.unwrap(),
        _ = watch => unreachable!("the loop has no end"),
    };
    let sent = link.sent.load(Ordering::Relaxed);
    println!("sent {sent} bytes for {size}, with {} resets", link.resets());
    assert!(link.resets() >= 10 && sent < size * 3 / 2);
    assert!((size..size * 101 / 100).contains(&backup.bytes_uploaded), "{backup:?}");

    assert!(restored(&repository, &backup).await.unwrap() == data);
    let received = link.received.load(Ordering::Relaxed);
    println!("received {received} bytes");
    assert!(received < size * 3 / 2);
}

/// Backs up a changing image, and abandons some attempts. Returns the acknowledged backups with their content.
async fn keep_backing_up(repository: &Repository, seed: u64, stop: &AtomicBool) -> Vec<(Manifest, Vec<u8>)> {
    let mut rng = Rng::new(seed);
    let mut image = Rng::new(0).bytes(40 * CHUNK);
    let mut backups: Vec<(Manifest, Vec<u8>)> = Vec::new();
    while !stop.load(Ordering::Relaxed) {
        rng.mutate(&mut image, CHUNK);
        let base = backups.last();
        let request = request(&format!("v{seed}"), image.len(), base.map(|(manifest, _)| manifest));
        let source = Image::new(&image, base.map_or(&[], |(_, data)| data));
        let control = Control::default();
        let timeout = Duration::from_millis(if rng.one_in(4) { rng.below(200) as u64 } else { 60_000 });
        match tokio::time::timeout(timeout, repository.backup(&request, &source, &control)).await {
            Ok(Ok(manifest)) => backups.push((manifest, image.clone())),
            Ok(Err(error)) => assert!(error.is_transient(), "{error}"),
            Err(_) => {}
        }
    }
    backups
}

/// Deletes every backup whose number is not a multiple of three, and sometimes fences the running ones.
async fn keep_pruning(repository: &Repository, seed: u64, stop: &AtomicBool) -> u64 {
    let mut rng = Rng::new(seed);
    let mut freed = 0;
    while !stop.load(Ordering::Relaxed) {
        let backups = repository.list(None).await.unwrap_or_default().backups;
        let delete =
            backups.into_iter().filter(|backup| backup.time % 3 != 0).map(|backup| backup.id).collect();
        let stale_after = if rng.one_in(4) { Duration::ZERO } else { Duration::from_secs(5) };
        match repository.prune(&PruneOptions { delete, stale_after }, &Control::default()).await {
            Ok(report) => freed += report.freed_objects,
            Err(error) => assert!(error.is_transient(), "{error}"),
        }
    }
    freed
}

#[tokio::test]
#[ignore = "needs garage"]
async fn killing_the_s3_server_damages_no_backup() {
    let mut garage = Garage::new();
    let repository =
        Repository::init_with(&garage.location("s3://backups"), &Key::generate(), SMALL, Format::Patched)
            .await
            .unwrap();
    let stop = std::sync::Arc::new(AtomicBool::new(false));
    let stopper = stop.clone();
    let killer = tokio::task::spawn_blocking(move || {
        let mut rng = Rng::new(now_ms());
        for _ in 0..12 {
            std::thread::sleep(Duration::from_millis(500 + rng.below(4000) as u64));
            garage.kill();
            garage.start();
        }
        stopper.store(true, Ordering::Relaxed);
        garage
    });
    let (first, second, freed, also_freed, garage) = tokio::join!(
        keep_backing_up(&repository, 1, &stop),
        keep_backing_up(&repository, 2, &stop),
        keep_pruning(&repository, 3, &stop),
        keep_pruning(&repository, 4, &stop),
        killer,
    );
    let _garage = garage.unwrap();
    println!("{} backups; {} objects freed", first.len() + second.len(), freed + also_freed);
    assert!(first.len() >= 3 && second.len() >= 3 && freed + also_freed > 0);
    for (manifest, data) in first.iter().chain(&second).filter(|(manifest, _)| manifest.time % 3 == 0) {
        assert!(restored(&repository, manifest).await.unwrap() == *data);
    }
    let listed: Vec<String> =
        repository.list(None).await.unwrap().backups.into_iter().map(|b| b.id).collect();
    let report = repository.verify(Some(&listed), Depth::Data, &Control::default()).await.unwrap();
    assert!(report.is_ok(), "{report:?}");
}
