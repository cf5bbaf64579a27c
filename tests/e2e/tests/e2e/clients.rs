//! Third-party NBD clients work with a real cluster, and misbehaving clients disturb no other guest.

use crate::{MIB, random_bytes};
use anyhow::Result;
use e2e::prerequisites::{self, available};
use e2e::{Host, Json, Run, fio, qemu};
use std::io::Write;
use std::os::unix::net::UnixStream;
use std::path::Path;

#[test]
fn qemu_libnbd_and_fio_read_what_was_written() -> Result<()> {
    check_third_party_clients(&Host::shared()?)
}

#[test]
fn guest_survives_malformed_handshakes_and_a_restart() -> Result<()> {
    disturb_guest(&Host::shared()?)
}

#[test]
#[ignore = "needs optimized binaries"]
fn clients_work_with_release_binaries() -> Result<()> {
    let host = Host::optimized()?;
    prerequisites::require(prerequisites::CLIENTS)?;
    check_third_party_clients(&host)?;
    disturb_guest(&host)
}

fn check_third_party_clients(host: &Host) -> Result<()> {
    let cluster = host.cluster(3).start()?;
    cluster.create_volume("v", "64MiB")?;
    let uri = cluster.uri("n1", "v");

    if available(&["qemu-img", "qemu-io"])? {
        let image = random_bytes(64 << 20);
        std::fs::write(cluster.path("image.raw"), &image)?;
        cluster.program("qemu-img").words("convert -n -f raw -O raw image.raw").arg(&uri).run()?;
        cluster.program("qemu-img").words("compare -f raw -F raw image.raw").arg(&uri).run()?;
        if available(&["nbdcopy"])? {
            cluster.program("nbdcopy").args([&uri, "copy.raw"]).run()?;
            assert!(std::fs::read(cluster.path("copy.raw"))? == image, "nbdcopy read different data");
        }

        qemu::io(&uri, &["write -P 7 4k 64k", "read -P 7 4k 64k"])?;
        qemu::io(&uri, &["discard 4k 4k", "write -z 8k 4k", "read -P 0 8k 4k", "flush"])?;
        if available(&["nbdinfo"])? {
            let info = cluster.program("nbdinfo").args(["--json", &uri]).outcome()?.success()?.json()?;
            assert_eq!(info.uint("exports/0/export-size")?, 64 * MIB);
            // Each line of the map is an offset, a length, a type number and a description.
            let map = cluster.program("nbdinfo").args(["--map", &uri]).run()?;
            let has_hole = map.lines().any(|l| l.trim().starts_with("4096 ") && l.ends_with("zero"));
            assert!(has_hole, "the discarded block is not reported as zero:\n{map}");
            assert!(map.lines().any(|line| line.ends_with(" data")), "no data is reported:\n{map}");
        }
    }
    if available(&["fio"])? {
        cluster.fio("n1", "v", &format!("{} --size=64m --runtime=10", fio::MIXED_VERIFY))?.finish()?;
    }
    cluster.destroy()
}

fn disturb_guest(host: &Host) -> Result<()> {
    let cluster = host.cluster(3).start()?;
    cluster.create_volume("v", "64MiB")?;
    let mut guest = cluster.start_load("n1", "v", "v.log", "--reconnect")?;

    let bad_clients = connect_bad_clients(&cluster.nbd_socket("n1"))?;
    guest.wait_for_writes(2000)?;
    drop(bad_clients);

    cluster.signal("n1", "TERM")?;
    cluster.start("n1")?;
    guest.wait_for_writes(2000)?;
    assert_eq!(guest.stop()?.connections, 2, "only the restart may break the guest's connection");
    cluster.check("n1", "v", "v.log")?;
    cluster.destroy()
}

/// Opens connections that send nothing, half of the client flags, an option of 4 GiB, or random bytes.
fn connect_bad_clients(socket: &Path) -> Result<Vec<UnixStream>> {
    let client_flags = 3u32.to_be_bytes();
    let nbd_opt_go = 7u32.to_be_bytes();
    let huge_option = [&client_flags[..], b"IHAVEOPT", &nbd_opt_go, &u32::MAX.to_be_bytes()].concat();
    let handshakes: [&[u8]; 4] = [b"", b"\0\0", &huge_option, &random_bytes(8192)];
    let mut clients = Vec::new();
    for handshake in handshakes.iter().cycle().take(16) {
        let mut client = UnixStream::connect(socket)?;
        // The server may close the connection before it has read everything.
        let _ = client.write_all(handshake);
        clients.push(client);
    }
    Ok(clients)
}
