//! Backups to a real S3 server, garage, while it and the nodes are killed.

use super::directory::wait_for_progress;
use super::*;
use e2e::{Host, Process, eventually};
use std::net::TcpListener;
use std::time::Duration;

const KEY_ID: &str = "GK0123456789abcdef01234567";
const SECRET: &str = "0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef";

/// A garage server with one bucket. Its files are in the cluster's work directory.
pub struct Garage<'a> {
    pub address: std::net::SocketAddr,
    cluster: &'a Cluster,
    /// Dropping the process kills it.
    process: Option<Process>,
    /// The repository's URL and the options that go with it.
    pub access: String,
}

impl Garage<'_> {
    pub fn start(cluster: &Cluster) -> Result<Garage<'_>> {
        cluster
            .program("garage")
            .arg("--version")
            .run()
            .context("run `cargo xtask verify --suite backups`")?;
        let listeners = [TcpListener::bind("127.0.0.1:0")?, TcpListener::bind("127.0.0.1:0")?];
        let api = listeners[0].local_addr()?;
        let rpc = listeners[1].local_addr()?;
        drop(listeners);
        let config = format!(
            "metadata_dir = 'garage-meta'\ndata_dir = 'garage-data'\ndb_engine = 'sqlite'\nreplication_factor = 1\n\
             compression_level = 'none'\nrpc_bind_addr = '{rpc}'\nrpc_public_addr = '{rpc}'\nrpc_secret = '{SECRET}'\n\
             [s3_api]\ns3_region = 'garage'\napi_bind_addr = '{api}'\n"
        );
        std::fs::write(cluster.path("garage.toml"), config)?;
        std::fs::write(
            cluster.path("s3"),
            format!("AWS_ACCESS_KEY_ID={KEY_ID}\nAWS_SECRET_ACCESS_KEY={SECRET}\n"),
        )?;
        let access = format!(
            "s3://backups/lab --s3-endpoint http://{api} --s3-region garage --allow-http --credentials-file s3"
        );
        let mut garage = Garage { address: api, cluster, process: None, access };
        garage.restart()?;
        let node = garage.admin("node id -q")?;
        garage
            .admin(&format!("layout assign -z zone -c 10G {}", node.split('@').next().unwrap_or_default()))?;
        garage.admin("layout apply --version 1")?;
        garage.admin("bucket create backups")?;
        garage.admin(&format!("key import --yes {KEY_ID} {SECRET}"))?;
        garage.admin(&format!("bucket allow --read --write backups --key {KEY_ID}"))?;
        Ok(garage)
    }

    fn admin(&self, arguments: &str) -> Result<String> {
        eventually(60, || self.cluster.program("garage").words("-c garage.toml").words(arguments).run())
    }

    fn restart(&mut self) -> Result<()> {
        self.process = None;
        let script = "exec garage -c garage.toml server >>garage.log 2>&1";
        self.process = Some(self.cluster.program("sh").args(["-c", script]).start()?);
        self.admin("status").map(drop)
    }
}

#[test]
#[ignore = "needs garage"]
fn backups_on_s3_survive_the_death_of_nodes_and_of_the_server() -> Result<()> {
    let cluster = Host::shared()?.cluster(4).start()?;
    cluster.ctl("dev up --backup")?;
    let mut garage = Garage::start(&cluster)?;
    add_repository(&cluster, &garage.access)?;
    let mut guest = Guest::start(&cluster, "n1", "web", 16, "")?;
    let mut images = twenty_backups(&cluster, &mut guest)?;
    one_percent_costs_under_three(&cluster, 200)?;
    // The guest's node runs no backups, so that it is never killed.
    cluster.signal("b1", "TERM")?;

    let seed = std::time::UNIX_EPOCH.elapsed()?.as_secs();
    eprintln!("The moments are chosen with seed {seed}");
    guest.rng = TestRng::seed_from_u64(seed);
    for round in 0..6 {
        guest.write(0, 12 * CHUNK)?;
        guest.change()?;
        let started = cluster.json("backup create web --bwlimit 2MB/s --no-wait")?;
        let job = started.string("jobs/0")?;
        let daemon = wait_for_progress(&cluster, job)?;
        cluster.ctl("backup prune --no-wait")?;
        std::thread::sleep(Duration::from_millis(guest.below(4000) as u64));
        let node = format!("{daemon} {}", daemon.replace('b', "n"));
        if round % 2 == 0 {
            cluster.kill(&node)?
        } else {
            garage.restart()?
        }
        let ended = cluster.json(&format!("job wait {job} --timeout 5m"))?;
        eprintln!("Round {round}: {} after {} attempts", ended["message"], ended["attempts"]);
        images.insert(ended.string("result/backups/0/id")?.into(), guest.image.clone());
        cluster.start(&node)?;
        cluster.wait("web", "healthy")?;
        cluster.ctl("backup verify")?;
    }
    guest.client.disconnect();
    cluster.ctl("backup test web")?;
    cluster.ctl("backup prune")?;
    cluster.ctl("dev down")?;
    images.iter().try_for_each(|(id, image)| check_file(&cluster, &garage.access, id, image))?;
    drop(garage);
    cluster.destroy()
}

#[test]
#[ignore = "needs garage"]
fn backups_that_vanish_from_s3_are_an_incident() -> Result<()> {
    let cluster = Host::shared()?.cluster(1).start()?;
    cluster.ctl("dev up --backup")?;
    let mut garage = Garage::start(&cluster)?;
    add_repository(&cluster, &garage.access)?;
    super::damage::a_rollback_is_an_incident(&cluster, |from, to| {
        garage.process = None;
        for part in ["meta", "data"] {
            let directory = |state: &str| format!("{}-{part}", state.replace("current", "garage"));
            super::damage::copy_directory(&cluster, &directory(from), &directory(to))?;
        }
        garage.restart()
    })?;
    drop(garage);
    cluster.destroy()
}
