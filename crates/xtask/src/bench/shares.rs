//! `cargo xtask bench shares`: a share beside the same nfs-ganesha on a local directory.
//!
//! The client is that of the tests, because an emulated kernel would be the bottleneck. Each has one request in flight.

use anyhow::{Context, Result};
use e2e::nfs::Session;
use e2e::shares::{connect_privileged, start_relays};
use e2e::{Cluster, Host, Json, Process, Run, ShareDaemon, eventually, prerequisites};
use rand::{RngCore, SeedableRng};
use std::io::{BufRead, BufReader, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Instant;

const ROUNDS: usize = 3;
const MIB: u32 = 1 << 20;
/// The size of each client's large file.
const LARGE_MIB: u32 = 64;
/// The number of each client's small files.
const SMALL_FILES: u32 = 300;
const ROWS: [&str; 3] =
    ["1 MiB durable writes, MiB/s", "1 MiB cached reads, MiB/s", "New durable files of 4 KiB per second"];

pub fn run() -> Result<()> {
    prerequisites::require(prerequisites::SHARES)?;
    let cluster = Host::optimized()?.cluster(3).drive_size("4GiB").start()?;
    let daemon = ShareDaemon::start(&cluster, "n1")?;
    cluster.ctl("share create s --size 2GiB --hosts all")?;
    let (relays, socket) = start_relays(&cluster, "n2")?;
    let (ganesha, local) = serve_directory(&cluster)?;
    let servers = [eventually(120, || relay_address(&socket))?, local];

    println!("| Workload | Clients | Share | Local directory |\n| --- | ---: | ---: | ---: |");
    for clients in [1, 4] {
        let mut samples: [[Vec<f64>; 2]; 3] = Default::default();
        for round in 0..ROUNDS {
            for (column, server) in servers.into_iter().enumerate() {
                let rates = measure(server, clients, &format!("{clients}-{round}"))?;
                samples.iter_mut().zip(rates).for_each(|(row, rate)| row[column].push(rate));
            }
        }
        for (name, row) in ROWS.into_iter().zip(samples) {
            let [share, local] = row.map(|mut rates| {
                rates.sort_by(f64::total_cmp);
                rates[ROUNDS / 2]
            });
            println!("| {name} | {clients} | {share:.0} | {local:.0} |");
        }
    }
    drop((ganesha, relays, daemon));
    cluster.destroy()
}

/// Asks the mapping service for the share's address. xtask must build without the crate that has its client.
fn relay_address(socket: &Path) -> Result<SocketAddr> {
    let mut stream = UnixStream::connect(socket)?;
    writeln!(stream, "{}", serde_json::json!({"call": "relay", "share": "s"}))?;
    let response =
        BufReader::new(stream).lines().next().context("the mapping service has not responded")??;
    Ok(serde_json::from_str::<serde_json::Value>(&response)?.string("Ok/address")?.parse()?)
}

/// Starts nfs-ganesha on a directory of the disk that also has the cluster's drives.
fn serve_directory(cluster: &Cluster) -> Result<(Process, SocketAddr)> {
    let address = TcpListener::bind("127.0.0.1:0")?.local_addr()?;
    let files = cluster.path("files");
    std::fs::create_dir(&files)?;
    let configuration = format!(
        "NFS_CORE_PARAM {{ Protocols = 4; Bind_addr = 127.0.0.1; NFS_Port = {}; Enable_NLM = false;
             Enable_RQUOTA = false; Enable_UDP = false; }}
         NFSv4 {{ Minor_Versions = 1; Graceless = true; RecoveryRoot = {:?}; Only_Numeric_Owners = true; }}
         EXPORT {{ Export_Id = 1; Path = {files:?}; Pseudo = /; Protocols = 4; SecType = sys; Access_Type = RW;
             Squash = no_root_squash; FSAL {{ Name = VFS; }} }}",
        address.port(),
        cluster.path("recovery"),
    );
    std::fs::write(cluster.path("ganesha.conf"), configuration)?;
    let mut ganesha = cluster.program("ganesha.nfsd");
    for (option, file) in [("-f", "ganesha.conf"), ("-p", "ganesha.pid"), ("-L", "ganesha.log")] {
        ganesha.arg(option).arg(cluster.path(file));
    }
    Ok((ganesha.arg("-F").start()?, address))
}

/// Returns the rates of [`ROWS`]. The names of all files begin with `prefix`.
fn measure(server: SocketAddr, clients: u32, prefix: &str) -> Result<[f64; 3]> {
    let connect = |client| {
        eventually(120, || {
            let mut session = Session::create(connect_privileged(Ipv4Addr::LOCALHOST.into(), server)?)?;
            // All sessions belong to one NFS client, for which the server accepts this only once.
            let _ = session.complete_reclaim();
            let file = format!("{prefix}-{client}");
            session.write(&file, 0, &[])?;
            Ok((session, file))
        })
    };
    let mut sessions = (0..clients).map(connect).collect::<Result<Vec<_>>>()?;
    let mut data = vec![0; MIB as usize];
    rand_xoshiro::Xoshiro256PlusPlus::seed_from_u64(1).fill_bytes(&mut data);
    let offset = |number: u32| u64::from(number * MIB);
    Ok([
        rate(&mut sessions, LARGE_MIB, |session, file, number| session.write(file, offset(number), &data))?,
        rate(&mut sessions, LARGE_MIB, |session, file, number| {
            (session.read(file, offset(number), MIB)? == data)
                .then_some(())
                .context("a read has returned wrong data")
        })?,
        rate(&mut sessions, SMALL_FILES, |session, file, number| {
            session.write(&format!("{file}-{number}"), 0, &data[..4096])
        })?,
    ])
}

/// Sends `count` requests in each session, and returns the total per second.
fn rate(
    sessions: &mut [(Session, String)],
    count: u32,
    request: impl Fn(&mut Session, &str, u32) -> Result<()> + Sync,
) -> Result<f64> {
    let total = count * u32::try_from(sessions.len())?;
    let start = Instant::now();
    let request = &request;
    std::thread::scope(|scope| {
        let clients = sessions.iter_mut().map(|(session, file)| {
            scope.spawn(move || (0..count).try_for_each(|number| request(session, file, number)))
        });
        Vec::from_iter(clients)
            .into_iter()
            .try_for_each(|client| client.join().expect("a client does not panic"))
    })?;
    Ok(f64::from(total) / start.elapsed().as_secs_f64())
}
