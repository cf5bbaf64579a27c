//! `blockctl host preflight`.

use super::DATA_PORT;
use crate::host::network::path;
use crate::prelude::*;
use os::Address;
use os::devices::inventory::{self, Cache, Device};
use os::devices::measure::{self, Speed};

/// The recommended minimums of a drive. Sizes are decimal, as on a data sheet.
const SIZE_MIN: u64 = 100 * 1000 * MB;
const IOPS_MIN: u64 = 1_000;
const THROUGHPUT_MIN: u64 = 100 * MB;
const MB: u64 = 1_000_000;
/// Programming flash takes longer than this, so a faster flush cannot have emptied the drive's cache.
const PROTECTED_FLUSH_MAX: Duration = Duration::from_micros(200);
/// Every write waits for one round trip.
const ROUND_TRIP_MAX: Duration = Duration::from_millis(2);
/// How long the cluster may take to list its nodes.
const CLUSTER_TIMEOUT: Duration = Duration::from_secs(3);

/// Measure this host's devices and its network paths to the other hosts.
///
/// The command warns of a device below 100 GB, 1,000 IOPS or 100 MB/s or without power-loss protection, of a round
/// trip above 2 ms, of a path that drops packets of the full MTU, and if io_uring is unavailable. It takes a few
/// seconds per device, and needs no cluster.
///
/// Writes are measured only on a device that is empty and not in use, in a region of 256 MiB that is zeroed again
/// afterwards. Any other device that you name is only read.
#[derive(clap::Args, Debug)]
#[command(after_help = examples!("host preflight", "host preflight /dev/nvme0n1 --peer 10.0.0.2 --peer node03"))]
pub struct Preflight {
    /// Block devices or files to measure [default: the whole disks that `drive list --available` offers]
    #[arg(value_name = "DEVICE")]
    devices: Vec<PathBuf>,
    /// Address of a host on the storage network. Repeat for each one [default: the cluster's other hosts]
    #[arg(long, value_name = "HOST", value_parser = |text: &str| Address::with_default_port(text, DATA_PORT))]
    peer: Vec<Address>,
    /// Exit with 1 if there is a warning.
    #[arg(long)]
    strict: bool,
}

impl Preflight {
    pub async fn run(self, context: &Context) -> Result<Output> {
        let mut report = Report::default();
        let devices = self.devices(&mut report)?;
        let peers = if self.peer.is_empty() { other_nodes(context, &mut report).await } else { self.peer };
        let paths: Vec<_> = devices.iter().map(|device| device.path.display()).collect();
        let action = format!("measure {} and [{}]", count(peers.len(), "peer"), list(&paths));
        if let Some(preview) = context.preview(&action) {
            return Ok(preview);
        }
        if let Err(unmet) = requirements::ring::check(1) {
            report.warnings.push(unmet.to_string());
        }
        for device in &devices {
            report.measure_device(device);
            // Ctrl-C takes effect here, when the device is zeroed again.
            tokio::task::yield_now().await;
        }
        peers.iter().for_each(|peer| report.measure_peer(peer));
        let passed = !self.strict || report.warnings.is_empty();
        Ok(report.into_output().fail_unless(passed))
    }

    fn devices(&self, report: &mut Report) -> Result<Vec<Device>> {
        if !self.devices.is_empty() {
            let describe = |path: &PathBuf| inventory::at(path).map_err(|e| Failure::io(path.display(), &e));
            return self.devices.iter().map(describe).collect();
        }
        let mut devices = inventory::list().map_err(|error| Failure::io("the block devices", &error))?;
        // An empty partition or logical volume may be reserved for something else.
        devices.retain(|device| device.is_disk || device.reason.is_none());
        devices.retain(|device| {
            let partial = || (!device.is_disk).then(|| "not a whole disk; name it to measure it".to_owned());
            let reason = device.reason.clone().or_else(partial);
            report.skipped.extend(reason.iter().map(|reason| format!("{}: {reason}", device.path.display())));
            reason.is_none()
        });
        Ok(devices)
    }
}

/// Returns the data addresses of the cluster's nodes, except for this host's.
async fn other_nodes(context: &Context, report: &mut Report) -> Vec<Address> {
    let nodes = async {
        let control = context.control()?.with_timeout(CLUSTER_TIMEOUT);
        Ok::<_, Failure>(control.call(v1::ListNodesRequest {}, Rpc::list_nodes).await?.nodes)
    };
    let nodes = nodes.await.unwrap_or_default();
    let mut peers: Vec<Address> = nodes.iter().filter_map(|node| node.data_address.parse().ok()).collect();
    peers.retain(|peer| !peer.resolve().is_ok_and(|peer| std::net::UdpSocket::bind((peer.ip(), 0)).is_ok()));
    if peers.is_empty() {
        report.skipped.push("the network: no other host is known; name the other hosts with --peer".into());
    }
    peers
}

/// Judges whether a drive keeps unflushed writes through a power loss. No interface reports this reliably.
fn protection(cache: Cache, flush: Option<Duration>) -> &'static str {
    match (cache, flush) {
        (Cache::NonVolatile, _) => "yes",
        (Cache::Volatile, Some(flush)) if flush <= PROTECTED_FLUSH_MAX => "probably",
        (Cache::Volatile, Some(_)) => "no",
        (Cache::Volatile, None) | (Cache::Unknown, _) => "unknown",
    }
}

/// Returns the ways in which a device falls short of the recommendations.
fn shortcomings(device: &Device, speed: Speed) -> Vec<String> {
    let protection = protection(device.cache, speed.flush);
    let checks = [
        (device.size < SIZE_MIN, format!("{} is less than 100 GB", format_size(device.size))),
        (speed.iops < IOPS_MIN, format!("{} IOPS are fewer than 1,000", speed.iops)),
        (
            speed.bytes_per_sec < THROUGHPUT_MIN,
            format!("{} MB/s is less than 100 MB/s", speed.bytes_per_sec / MB),
        ),
        (protection == "no", "no power-loss protection, so guests that flush often will be slow".into()),
        (protection == "unknown", "power-loss protection cannot be determined; check the data sheet".into()),
    ];
    checks.into_iter().filter_map(|(fails, text)| fails.then_some(text)).collect()
}

fn milliseconds(duration: Duration) -> String {
    format!("{:.2} ms", duration.as_secs_f64() * 1e3)
}

/// The results so far. Each measured object has a row of text and a JSON object.
#[derive(Default)]
struct Report {
    drives: Vec<([String; 7], Value)>,
    peers: Vec<([String; 4], Value)>,
    skipped: Vec<String>,
    warnings: Vec<String>,
}

impl Report {
    fn measure_device(&mut self, device: &Device) {
        let path = device.path.display().to_string();
        let written = if device.reason.is_none() { measure::writes(&device.path) } else { Ok(None) };
        let speed = written.transpose().unwrap_or_else(|| {
            let reason = device.reason.as_deref().unwrap_or("not all zeroes; blkdiscard erases most SSDs");
            self.skipped.push(format!("writes and flushes on {path}: {reason}"));
            measure::reads(&device.path)
        });
        let speed = match speed {
            Ok(speed) => speed,
            Err(error) => return self.warnings.push(format!("{path}: cannot be measured: {error}")),
        };
        self.warnings.extend(shortcomings(device, speed).iter().map(|text| format!("{path}: {text}")));
        let test = if speed.flush.is_some() { "write" } else { "read" };
        let protection = protection(device.cache, speed.flush);
        let json = json!({
            "path": path, "size_bytes": device.size, "test": test, "bytes_per_sec": speed.bytes_per_sec,
            "iops": speed.iops, "flush_us": speed.flush.map(|flush| flush.as_micros()),
            "power_loss_protection": protection,
        });
        let row = [
            path,
            format_size(device.size),
            test.into(),
            format!("{} MB/s", speed.bytes_per_sec / MB),
            speed.iops.to_string(),
            speed.flush.map(milliseconds).unwrap_or_default(),
            protection.into(),
        ];
        self.drives.push((row, json));
    }

    fn measure_peer(&mut self, peer: &Address) {
        let host = peer.host();
        let path::NetworkPath { round_trip, mtu, mtu_works } = match peer.resolve().and_then(path::measure) {
            Ok(path) => path,
            Err(error) => return self.warnings.push(format!("{peer}: unreachable: {error}")),
        };
        if round_trip > ROUND_TRIP_MAX {
            self.warnings
                .push(format!("{host}: the round trip of {} delays every write", milliseconds(round_trip)));
        }
        match mtu_works {
            Some(true) => {}
            Some(false) => self.warnings.push(format!(
                "{host}: packets of {mtu} bytes are dropped; set the same MTU on both hosts and all switches"
            )),
            None => self.skipped.push(format!("the MTU test of {host}: a firewall drops UDP or ICMP")),
        }
        let json = json!({
            "address": peer.to_string(), "round_trip_us": round_trip.as_micros(), "mtu": mtu, "mtu_works": mtu_works,
        });
        let works = mtu_works.map_or("", |works| if works { "arrive" } else { "are dropped" });
        self.peers.push(([host.into(), milliseconds(round_trip), mtu.to_string(), works.into()], json));
    }

    fn into_output(self) -> Output {
        let (drive_rows, drives): (Vec<_>, Vec<_>) = self.drives.into_iter().unzip();
        let (peer_rows, peers): (Vec<_>, Vec<_>) = self.peers.into_iter().unzip();
        let mut sections = Vec::new();
        if !drives.is_empty() {
            let header = ["DEVICE", "SIZE", "TEST", "THROUGHPUT", "IOPS", "FLUSH", "POWER-LOSS PROTECTION"];
            sections.push(table(&header, drive_rows));
        }
        if !peers.is_empty() {
            sections.push(table(&["PEER", "ROUND TRIP", "MTU", "FULL-SIZE PACKETS"], peer_rows));
        }
        let mut lines: Vec<String> = self.skipped.iter().map(|text| format!("Skipped {text}")).collect();
        lines.extend(self.warnings.iter().map(|text| format!("Warning: {text}")));
        let measured = format!("{} and {}", count(drives.len(), "device"), count(peers.len(), "peer"));
        lines.push(format!("Measured {measured}: {}", count(self.warnings.len(), "warning")));
        sections.push(lines.join("\n"));
        let json =
            json!({"drives": drives, "peers": peers, "skipped": self.skipped, "warnings": self.warnings});
        Output::new("node.preflight/1", json, sections.join("\n\n"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_minimum_has_its_own_warning() {
        let device = Device { size: SIZE_MIN, cache: Cache::Volatile, ..Device::default() };
        let speed = Speed { bytes_per_sec: THROUGHPUT_MIN, iops: IOPS_MIN, flush: Some(PROTECTED_FLUSH_MAX) };
        assert!(shortcomings(&device, speed).is_empty());
        for (device, speed, expected) in [
            (&Device { size: SIZE_MIN - 1, ..device.clone() }, speed, "less than 100 GB"),
            (&device, Speed { iops: 999, ..speed }, "999 IOPS"),
            (&device, Speed { bytes_per_sec: 99 * MB, ..speed }, "99 MB/s"),
            (&device, Speed { flush: Some(Duration::from_millis(2)), ..speed }, "no power-loss protection"),
            (&device, Speed { flush: None, ..speed }, "cannot be determined"),
        ] {
            let found = shortcomings(device, speed);
            assert!(found.len() == 1 && found[0].contains(expected), "{found:?}");
        }
    }
}
