//! The steps of the demo. A step is reported only after its result has been verified.

use crate::commands::Cli;
use crate::prelude::*;
use crate::runtime::block_on;
use clap::Parser;
use client::nbd_client::{Client, Settings};
use client::uri::Uri;
use dev_cluster::{Dashboard, DevCluster};
use import_export::interrupt;
use std::ffi::OsStr;
use std::io::Write;

const NODES: u32 = requirements::Clusters::DEMO.nodes;
/// The volume is small, so that its whole contents can be compared in memory.
const VOLUME_MIB: usize = 64;
const MIB: usize = 1 << 20;
/// The number of writes before the node is killed, and again after it.
const WRITES: u64 = 2_000;
/// The number of bytes that are overwritten after the snapshot.
const DAMAGE_BYTES: usize = MIB;
/// The time after which a step fails. It is long enough for an overloaded machine.
const TIMEOUT: Duration = Duration::from_secs(300);
pub const POLL_INTERVAL: Duration = Duration::from_millis(100);

pub struct Tour<'a> {
    cluster: &'a DevCluster,
    prints_steps: bool,
    steps: Vec<String>,
}

impl<'a> Tour<'a> {
    pub fn new(cluster: &'a DevCluster, prints_steps: bool) -> Tour<'a> {
        Tour { cluster, prints_steps, steps: Vec::new() }
    }

    /// Returns the descriptions of the completed steps.
    pub fn into_steps(self) -> Vec<String> {
        self.steps
    }

    /// Creates the cluster and runs all steps. Returns the link that logs in to the dashboard.
    pub fn run(&mut self) -> Result<String> {
        self.blockctl(&format!("dev up --hosts {NODES} --drive-size 1GiB"))?;
        let dashboard = block_on(async { Ok(Dashboard::find(self.cluster).await?) })?;
        let login_link = dashboard.login_link().ok_or_else(|| failed("the dashboard has not started"))?;
        self.report(format!("Started {NODES} storage hosts and 3 metadata servers. Dashboard: {login_link}"));

        self.blockctl(&format!("volume create demo --size {VOLUME_MIB}MiB"))?;
        self.blockctl("volume wait demo --state healthy")?;
        self.report(format!("Created the volume demo ({VOLUME_MIB} MiB, 3 copies)."));

        let victim = self.remote_replica()?;
        self.kill_under_load(&victim)?;
        self.bring_back(&victim)?;
        self.undo_damage()?;
        Ok(login_link)
    }

    /// Returns a node that holds a replica, other than n1, to which the client connects.
    fn remote_replica(&self) -> Result<String> {
        let volume = self.blockctl("volume show demo")?;
        let replicas = volume["chunks"][0]["replicas"].as_array().into_iter().flatten();
        let node = replicas.filter_map(|replica| replica["node"].as_str()).find(|node| *node != "n1");
        node.map(String::from).ok_or_else(|| failed("the volume has no copy outside n1"))
    }

    fn kill_under_load(&mut self, victim: &str) -> Result<()> {
        // In a node's directory, the log is removed together with the cluster.
        let log = self.cluster.nbd_socket(1).with_file_name("client.log");
        let options = load_generator::Options {
            run_for: TIMEOUT,
            ..load_generator::Options::new(self.uri(1, "demo"), &log)
        };
        let mut kill = None;
        let load = load_generator::run_while(&options, &mut |progress| {
            if progress.writes >= WRITES && kill.is_none() {
                kill = Some(self.blockctl(&format!("dev kill {victim}")));
            }
            progress.writes < 2 * WRITES && progress.errors == 0 && interrupt::check().is_ok()
        });
        interrupt::check()?;
        let has_killed = kill.transpose()?.is_some();
        let load = load.map_err(failed)?;
        let writes = load.writes;
        if !load.ok() || !has_killed || writes < 2 * WRITES {
            let reason = load.first_error.or(load.connection_error).unwrap_or("the time was up".into());
            return Err(failed(format!("the client stopped after {writes} writes: {reason}")));
        }
        self.report(format!("Killed {victim}, which holds a copy, while a client was writing on n1."));
        let pause_ms = load.longest_gap_us / 1000;
        self.report(format!(
            "The client saw no error in {writes} writes. Its longest pause was {pause_ms} ms."
        ));

        self.blockctl("volume wait demo --state detached")?;
        let reader = if victim == "n2" { 3 } else { 2 };
        let uri = self.uri(reader, "demo");
        let options =
            load_generator::CheckOptions { uri, log, flushed_only: false, settings: Settings::default() };
        let check = load_generator::check(&options).map_err(failed)?;
        if !check.ok() {
            return Err(failed(check));
        }
        self.report(format!("Read the volume back on n{reader}. Every acknowledged write is there."));
        Ok(())
    }

    fn bring_back(&mut self, victim: &str) -> Result<()> {
        let deadline = Instant::now() + TIMEOUT;
        while self.blockctl("volume show demo")?["state"] != "degraded" {
            if Instant::now() > deadline {
                return Err(failed("the volume is not reported as degraded"));
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        self.blockctl(&format!("dev start {victim}"))?;
        self.blockctl("volume wait demo --state healthy")?;
        self.blockctl("volume verify demo")?;
        self.report(format!(
            "Restarted {victim}. The degraded volume resynced, and its 3 copies are identical."
        ));
        Ok(())
    }

    fn undo_damage(&mut self) -> Result<()> {
        self.blockctl("volume wait demo --state detached")?;
        let original = self.read("demo")?;
        self.blockctl("snapshot create demo@good")?;

        // Inverted bytes differ from the original, whatever the client has written there.
        let mut damaged = original.clone();
        damaged[..DAMAGE_BYTES].iter_mut().for_each(|byte| *byte = !*byte);
        let mut disk = self.connect("demo")?;
        disk.write(0, &damaged[..DAMAGE_BYTES]).map_err(failed)?;
        disk.flush().map_err(failed)?;
        disk.disconnect();
        self.compare("demo", &damaged)?;
        self.compare("demo@good", &original)?;
        self.report(
            "Took the snapshot demo@good, then overwrote part of the volume. The snapshot is unchanged.",
        );

        self.blockctl("volume clone demo@good copy")?;
        self.compare("copy", &original)?;
        self.report("Cloned the snapshot as the volume copy. It has the original contents.");

        self.blockctl("volume wait demo --state detached")?;
        self.blockctl("restore demo @good --yes")?;
        self.compare("demo", &original)?;
        self.report("Rolled the volume back to the snapshot. Every byte is as it was before.");
        Ok(())
    }

    fn report(&mut self, step: impl Into<String>) {
        let step = step.into();
        if self.prints_steps {
            // A closed pipe must not prevent the cleanup.
            let _ = writeln!(std::io::stdout(), "{}. {step}", self.steps.len() + 1);
        }
        self.steps.push(step);
    }

    /// Runs a command on the demo's cluster, in this process, and returns its JSON. `line` is split at spaces.
    fn blockctl(&self, line: &str) -> Result<Value> {
        interrupt::check()?;
        let global = [OsStr::new("blockctl"), OsStr::new("--dir"), self.cluster.path().as_os_str()];
        let cli =
            Cli::try_parse_from(global.into_iter().chain(line.split(' ').map(OsStr::new))).map_err(failed)?;
        let output = cli.command.run(&cli.context)?;
        if output.exit != 0 {
            return Err(failed(output.text));
        }
        Ok(output.json.into())
    }

    fn uri(&self, node: u32, export: &str) -> Uri {
        Uri::unix(self.cluster.nbd_socket(node), export)
    }

    fn connect(&self, export: &str) -> Result<Client> {
        Client::connect(&self.uri(1, export), Settings::default())
            .map_err(|error| failed(format!("cannot open {export}: {error}")))
    }

    /// Returns the whole contents of a volume or snapshot.
    fn read(&self, export: &str) -> Result<Vec<u8>> {
        let mut disk = self.connect(export)?;
        let mut contents = Vec::with_capacity(VOLUME_MIB * MIB);
        for offset in (0..disk.size()).step_by(MIB) {
            interrupt::check()?;
            let part =
                disk.read(offset, MIB).map_err(|error| failed(format!("cannot read {export}: {error}")))?;
            contents.extend_from_slice(&part);
        }
        disk.disconnect();
        Ok(contents)
    }

    fn compare(&self, export: &str, expected: &[u8]) -> Result<()> {
        if self.read(export)? != expected {
            return Err(failed(format!("{export} does not have the expected contents")));
        }
        Ok(())
    }
}

fn failed(cause: impl std::fmt::Display) -> Failure {
    Failure::new(ErrorCode::DEMO_FAILED, "the demo failed").cause(cause.to_string())
}
