//! One guest's failure stays its own, and an export never hangs or serves another volume.

use crate::MIB;
use crate::volumes::vhost_user::{Hypervisor, listed, nbd, wait_for_state};
use anyhow::Result;
use e2e::vhost_user::Client;
use e2e::{Host, Json, wait_until};
use vhost::VhostBackend;
use vmm_sys_util::eventfd::EventFd;

/// The virtio request type of a write, and a place for its data behind the queue.
const OUT: u32 = 1;
const DATA: u64 = 0x10000;

#[test]
#[ignore = "belongs to the safety suite"]
fn shrinking_shared_memory_fails_only_its_device() -> Result<()> {
    let cluster = Host::shared()?.cluster(1).start()?;
    cluster.create_volume("v", "4MiB")?;
    let mut other = nbd(&cluster, "n1")?;
    other.write(0, &[7; 4096])?;
    let mut hypervisor = Hypervisor::new()?;
    let _device = hypervisor.connect(&cluster.attach("n1", "v")?)?;

    hypervisor.memory.set_len(DATA)?;
    hypervisor.submit(0, OUT, DATA)?;
    wait_for_state(&cluster, "failed")?;
    assert!(listed(&cluster, "n1")?.string("last_error")?.contains("has shrunk"));
    assert_eq!(other.read(0, 4096)?, [7; 4096]);
    cluster.destroy()
}

#[test]
#[ignore = "belongs to the safety suite"]
fn full_interrupt_counter_does_not_block_the_shard() -> Result<()> {
    let cluster = Host::shared()?.cluster(1).start()?;
    cluster.create_volume("v", "4MiB")?;
    let mut hypervisor = Hypervisor::new()?;
    let device = hypervisor.connect(&cluster.attach("n1", "v")?)?;
    let call = EventFd::new(0)?;
    device.set_vring_call(0, &call)?;
    call.read()?;
    call.write(u64::MAX - 1)?;
    for (head, count) in [(0, 1), (3, 2)] {
        hypervisor.submit(head, OUT, DATA)?;
        assert_eq!(hypervisor.completions(count)?.last(), Some(&(u32::from(head), 0)));
    }
    cluster.destroy()
}

#[test]
#[ignore = "belongs to the safety suite"]
fn migration_target_reads_the_last_sector_of_an_odd_sized_volume() -> Result<()> {
    let cluster = Host::shared()?.cluster(3).start()?;
    let size = 4 * MIB + 1024;
    cluster.create_volume("v", &size.to_string())?;
    let mut source = nbd(&cluster, "n1")?;
    source.write(size - 512, &[7; 512])?;
    cluster.ctl("volume migrate v --to n2")?;
    let mut target = Client::connect(&cluster.attach("n2", "v")?)?;
    assert_eq!(target.read(size - 512, 512)?, [7; 512]);
    cluster.destroy()
}

#[test]
#[ignore = "belongs to the safety suite"]
fn socket_does_not_serve_the_next_volume_of_its_name() -> Result<()> {
    let cluster = Host::shared()?.cluster(1).start()?;
    cluster.create_volume("v", "4MiB")?;
    let socket = cluster.attach("n1", "v")?;
    cluster.ctl("volume rename v old")?;
    cluster.create_volume("v", "8MiB")?;
    cluster.kill("n1")?;
    cluster.start("n1")?;

    wait_until("the reason for the refusal", 60, || {
        assert!(Client::connect(&socket).is_err());
        Ok(listed(&cluster, "n1")?["last_error"].to_string().contains("earlier volume"))
    })?;
    cluster.refused("volume attach v --vhost-user", "E2411")?;
    cluster.ctl("volume detach v")?;
    assert_eq!(Client::connect(&cluster.attach("n1", "v")?)?.size()?, 8 * MIB);
    cluster.destroy()
}
