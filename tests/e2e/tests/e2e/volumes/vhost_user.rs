//! vhost-user-blk with an independent driver, and with a hypervisor whose guest the test controls byte by byte. The
//! tests with QEMU and Linux are in `tests/guests`.

use crate::{MIB, random_bytes};
use anyhow::{Context, Result, ensure};
use client::nbd_client;
use e2e::vhost_user::Client;
use e2e::{Cluster, Host, Json, eventually, wait_until};
use event_loop::virtio::driver::{Driver, NEXT, WRITE};
use event_loop::virtio::{Memory, Region};
use serde_json::Value;
use std::fs::File;
use std::os::fd::AsRawFd;
use vhost::vhost_user::message::{VhostUserHeaderFlag, VhostUserInflight};
use vhost::vhost_user::{Frontend, VhostUserFrontend};
use vhost::{VhostBackend, VhostUserMemoryRegionInfo, VringConfigData};
use vmm_sys_util::eventfd::{EFD_NONBLOCK, EventFd};

pub fn nbd(cluster: &Cluster, node: &str) -> Result<nbd_client::Client> {
    Ok(nbd_client::Client::connect(&cluster.uri(node, "v").parse()?, nbd_client::Settings::default())?)
}

pub fn listed(cluster: &Cluster, node: &str) -> Result<Value> {
    Ok(cluster.json(&format!("volume attach --list --host {node}"))?["exports"][0].take())
}

pub fn wait_for_state(cluster: &Cluster, state: &str) -> Result<()> {
    wait_until(&format!("the socket to be {state}"), 60, || Ok(listed(cluster, "n1")?["state"] == state))
}

fn ensure_io_error<T>(result: Result<T>) -> Result<()> {
    let error = result.err().context("the request has succeeded")?;
    ensure!(error.to_string().contains("Input/output error"), "{error:#}");
    Ok(())
}

#[test]
fn driver_reads_writes_and_sees_growth_until_it_is_fenced() -> Result<()> {
    let cluster = Host::shared()?.cluster(3).start()?;
    cluster.create_volume("v", "16MiB")?;
    cluster.refused("volume attach ../v --vhost-user", "E1007")?;
    let socket = cluster.attach("n1", "v")?;
    assert_eq!(cluster.attach("n1", "v")?, socket);
    cluster.refused("volume attach v --vhost-user --read-only", "E2411")?;

    let mut guest = Client::connect(&socket)?;
    let mut expected = random_bytes(3 << 20);
    guest.write(512, &expected)?;
    guest.call(|queue| queue.discard(MIB, MIB, 0))?;
    guest.call(|queue| queue.write_zeroes(1024, 512, true, 0))?;
    guest.call(|queue| queue.flush(0))?;
    expected[(1 << 20) - 512..(2 << 20) - 512].fill(0);
    expected[512..1024].fill(0);
    assert!(guest.read(512, expected.len())? == expected);
    let mut other = nbd(&cluster, "n1")?;
    assert!(other.read(512, expected.len())? == expected);
    other.disconnect();

    ensure_io_error(guest.read(16 * MIB, 512))?;
    cluster.ctl("volume resize v --size 32MiB")?;
    wait_until("the new size", 60, || Ok(guest.size()? == 32 * MIB))?;
    guest.write(32 * MIB - 512, &[1; 512])?;

    cluster.ctl("snapshot create v@s")?;
    let mut reader = Client::connect(&cluster.attach("n2", "v@s")?)?;
    assert_eq!(reader.read(32 * MIB - 512, 512)?, [1; 512]);
    ensure_io_error(reader.write(0, &[2; 512]))?;

    cluster.ctl("project create v")?;
    cluster.ctl("volume clone v@s v/w")?;
    let clone = cluster.json("volume attach v/w --vhost-user --host n2")?;
    assert!(clone["serial"] == "v+w" && clone.string("qemu")?.contains(",id=blockd-v.vol.w,"), "{clone}");
    assert!(clone.string("socket")?.ends_with("/vhost-user/v+w.sock"), "{clone}");
    assert_eq!(Client::connect(clone.string("socket")?)?.read(32 * MIB - 512, 512)?, [1; 512]);
    cluster.ctl("volume detach v/w --disconnect --host n2")?;

    assert!(Client::connect(&socket).is_err(), "a second hypervisor");
    assert!(Client::connect(&cluster.attach("n3", "v")?).is_err(), "another host");
    assert!(listed(&cluster, "n3")?.string("last_error")?.contains("attached on host n1"));
    cluster.refused("volume detach v", "E2412")?;

    // The socket and the guest's identity survive a restart.
    cluster.kill("n1")?;
    cluster.start("n1")?;
    Client::connect(&socket)?.write(0, &[3; 512]).context("the guest was not overtaken")?;
    cluster.signal("n1", "TERM")?;
    let mut successor = eventually(60, || nbd(&cluster, "n2"))?;
    successor.write(0, &[4; 512])?;
    successor.disconnect();
    cluster.wait("v", "detached")?;
    cluster.kill("n1")?;
    cluster.start("n1")?;
    guest = Client::connect(&socket)?;
    ensure_io_error(guest.write(0, &[5; 512]))?;
    wait_for_state(&cluster, "fenced")?;

    cluster.ctl("volume detach v --disconnect")?;
    assert!(!std::fs::exists(&socket)?);
    cluster.refused("volume detach v", "E1007")?;
    cluster.destroy()
}

const MEMORY: u64 = 1 << 20;
/// Where the hypervisor claims to have mapped the guest's memory.
const HOST_ADDRESS: u64 = 0x7000_0000;

/// A hypervisor that keeps its guest's memory and its inflight region across connections, as QEMU does.
pub struct Hypervisor {
    pub memory: File,
    guest: Driver,
    inflight: Option<(VhostUserInflight, File)>,
    kick: EventFd,
}

impl Hypervisor {
    pub fn new() -> Result<Hypervisor> {
        let file = tempfile::tempfile()?;
        let mut memory = Memory::default();
        file.set_len(MEMORY)?;
        memory.set_regions([Region::map(file.try_clone()?, 0, MEMORY, 0)?])?;
        Ok(Hypervisor {
            memory: file,
            guest: Driver(memory),
            inflight: None,
            kick: EventFd::new(EFD_NONBLOCK)?,
        })
    }

    pub fn connect(&mut self, socket: &str) -> Result<Frontend> {
        let mut device = Frontend::connect(socket, 1)?;
        device.set_features(device.get_features()?)?;
        let features = device.get_protocol_features()?;
        device.set_protocol_features(features)?;
        device.set_hdr_flags(VhostUserHeaderFlag::NEED_REPLY);
        let layout = Driver::LAYOUT;
        let (region, file) = match self.inflight.take() {
            Some(kept) => kept,
            None => device.get_inflight_fd(&VhostUserInflight::new(0, 0, 1, layout.size))?,
        };
        device.set_inflight_fd(&region, file.as_raw_fd())?;
        self.inflight = Some((region, file));
        device.set_mem_table(&[VhostUserMemoryRegionInfo {
            memory_size: MEMORY,
            userspace_addr: HOST_ADDRESS,
            mmap_handle: self.memory.as_raw_fd(),
            ..Default::default()
        }])?;
        device.set_vring_num(0, layout.size)?;
        let addresses = VringConfigData {
            queue_max_size: layout.size,
            queue_size: layout.size,
            desc_table_addr: HOST_ADDRESS + layout.descriptors,
            avail_ring_addr: HOST_ADDRESS + layout.available,
            used_ring_addr: HOST_ADDRESS + layout.used,
            ..Default::default()
        };
        device.set_vring_addr(0, &addresses)?;
        device.set_vring_base(0, self.guest.used().len().try_into()?)?;
        device.set_vring_kick(0, &self.kick)?;
        device.set_vring_enable(0, true)?;
        Ok(device)
    }

    /// Submits a request with the header's type `kind` and 4 KiB of data at `buffer`. Its status is at `0x3000 + head`.
    pub fn submit(&self, head: u16, kind: u32, buffer: u64) -> Result<()> {
        let header = 0x2000 + 16 * u64::from(head);
        let status = 0x3000 + u64::from(head);
        self.guest.write_header(header, kind, 0);
        self.guest.write(status, &[0xff]);
        let flags = if kind == 1 { NEXT } else { NEXT | WRITE };
        self.guest.submit(
            head,
            &[(header, 16, NEXT, head + 1), (buffer, 4096, flags, head + 2), (status, 1, WRITE, 0)],
        );
        Ok(self.kick.write(1)?)
    }

    /// Waits for `count` completions in total, and returns the head and the status of each.
    pub fn completions(&self, count: usize) -> Result<Vec<(u32, u8)>> {
        wait_until("a completion", 60, || Ok(self.guest.used().len() >= count))?;
        let with_status = |(head, _)| (head, self.guest.read::<1>(0x3000 + u64::from(head))[0]);
        Ok(self.guest.used().into_iter().map(with_status).collect())
    }
}

#[test]
fn request_in_flight_survives_a_crash_and_hostile_guest_breaks_only_its_device() -> Result<()> {
    const OUT: u32 = 1;
    const GET_ID: u32 = 8;
    let cluster = Host::shared()?.cluster(3).start()?;
    cluster.create_volume("v", "16MiB")?;
    cluster.create_volume("w", "16MiB")?;
    let socket = cluster.attach("n1", "v --serial disk-7")?;
    let mut hypervisor = Hypervisor::new()?;
    let _lost = hypervisor.connect(&socket)?;

    // The write cannot complete without its replicas, so the later request overtakes it.
    cluster.signal("n2 n3", "STOP")?;
    hypervisor.guest.write(0x10000, &[7; 4096]);
    hypervisor.submit(0, OUT, 0x10000)?;
    hypervisor.submit(3, GET_ID, 0x20000)?;
    assert_eq!(hypervisor.completions(1)?, [(3, 0)]);
    assert_eq!(hypervisor.guest.read(0x20000), *b"disk-7\0");
    cluster.kill("n1")?;
    cluster.start("n1 n2 n3")?;
    let device = hypervisor.connect(&socket)?;
    assert_eq!(hypervisor.completions(2)?, [(3, 0), (0, 0)]);
    let mut reader = nbd(&cluster, "n1")?;
    assert_eq!(reader.read(0, 4096)?, [7; 4096]);
    reader.disconnect();

    let mut neighbour = Client::connect(&cluster.attach("n1", "w")?)?;
    hypervisor.submit(6, OUT, MEMORY - 1)?;
    assert_eq!(hypervisor.completions(3)?[2], (6, 1));
    hypervisor.guest.submit(9, &[(0x2000, 16, NEXT, 9)]);
    hypervisor.kick.write(1)?;
    wait_for_state(&cluster, "failed")?;
    assert!(listed(&cluster, "n1")?.string("last_error")?.contains("loop"));
    neighbour.write(0, &[8; 4096])?;

    // A hypervisor that stops its queues and disconnects has closed the disk, and may open it again as a new guest.
    assert_eq!(device.get_vring_base(0)?, 4);
    drop(device);
    cluster.wait("v", "detached")?;
    let mut other = nbd(&cluster, "n2")?;
    other.write(0, &[9; 512])?;
    other.disconnect();
    cluster.wait("v", "detached")?;
    assert_eq!(Client::connect(&socket)?.read(0, 512)?, [9; 512]);
    cluster.destroy()
}
