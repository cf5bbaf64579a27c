//! ReadWriteMany with a file system.
//!
//! The shares, their servers and the relays are real. The kernel need not have an NFS client, because other file systems
//! are mounted in its place, under the relay's address.

use crate::harness::{Plugin, Worker, can_mount, check_empty, start_cluster};
use crate::health;
use crate::requests::{self, Claim, Use};
use anyhow::{Context, Result, ensure};
use csi::v1;
use csi::v1::volume_capability::access_mode::Mode;
use e2e::nfs::call_null;
use e2e::shares::connect_privileged;
use e2e::{Cluster, Host, Run, ShareDaemon, eventually, prerequisites};
use std::fs::{self, File};
use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::process::Command;
use tonic::Code;

pub fn can_serve() -> Result<bool> {
    Ok(can_mount()? && prerequisites::available(prerequisites::SHARES)?)
}

/// The file system is that of the chart's default StorageClass.
pub fn shared_claim(name: &str) -> Claim {
    Claim::new(name, "ext4").with_mode(Mode::MultiNodeMultiWriter)
}

/// Starts a share daemon, and creates the claim.
pub fn serve(cluster: &Cluster, controller: &Plugin, claim: &Claim) -> Result<ShareDaemon> {
    let daemon = ShareDaemon::start(cluster, "n1")?;
    controller.call(claim.create(64))?;
    Ok(daemon)
}

pub fn status_of(controller: &Plugin, volume: &str) -> Result<v1::list_volumes_response::VolumeStatus> {
    let mut entries = controller.call(v1::ListVolumesRequest::default())?.entries.into_iter();
    let entry = entries.find(|entry| entry.volume.as_ref().is_some_and(|listed| listed.volume_id == volume));
    entry.and_then(|entry| entry.status).with_context(|| format!("{volume} is not listed"))
}

fn allows(controller: &Plugin, claim: &Claim) -> Result<bool> {
    let request = v1::ValidateVolumeCapabilitiesRequest {
        volume_id: claim.name.clone(),
        volume_capabilities: vec![claim.capability()],
        ..Default::default()
    };
    Ok(controller.call(request)?.confirmed.is_some())
}

fn attach(claim: &Claim, host: &str) -> v1::ControllerPublishVolumeRequest {
    v1::ControllerPublishVolumeRequest {
        volume_id: claim.name.clone(),
        node_id: format!("blockd:{host}"),
        volume_capability: Some(claim.capability()),
        readonly: false,
    }
}

fn detach(claim: &Claim, node_id: &str) -> v1::ControllerUnpublishVolumeRequest {
    v1::ControllerUnpublishVolumeRequest { volume_id: claim.name.clone(), node_id: node_id.into() }
}

#[test]
fn a_claim_with_many_writers_is_a_share_and_so_are_its_copies() -> Result<()> {
    if !can_serve()? {
        return Ok(());
    }
    let cluster = start_cluster(&Host::shared()?, "1GiB")?;
    let controller = Plugin::controller(&cluster)?;
    let claim = shared_claim("media");
    controller.refuses(claim.create(64), Code::FailedPrecondition, "blockd-share")?;
    assert_eq!(requests::list_volumes(&controller)?, [""; 0]);
    let daemon = serve(&cluster, &controller, &claim)?;
    assert_eq!(cluster.json("share show media")?["state"], "unused");
    controller.call(claim.create(64))?;
    a_share_and_a_disk_are_not_confused(&controller, &claim)?;

    controller.call(attach(&claim, "a"))?;
    let for_reading = v1::ControllerPublishVolumeRequest { readonly: true, ..attach(&claim, "a") };
    controller.refuses(for_reading, Code::AlreadyExists, "for writing")?;
    controller.call(attach(&claim.with_mode(Mode::SingleNodeWriter), "b"))?;
    assert_eq!(status_of(&controller, "media")?.published_node_ids, ["blockd:a", "blockd:b"]);
    assert!(!controller.call(claim.expand(96))?.node_expansion_required);
    let snapshot = controller.call(requests::create_snapshot("monday", "media"))?.snapshot.context("none")?;
    let clone = shared_claim("clone");
    controller.call(clone.copy("media"))?;
    controller.call(detach(&claim, "blockd:a"))?;
    controller.call(detach(&claim, "unknown"))?;
    controller.refuses(claim.delete(), Code::FailedPrecondition, "published to b")?;
    controller.call(detach(&claim, ""))?;
    controller.call(claim.delete())?;

    // A backup program reads a snapshot through such a claim, and must find the files at their usual paths.
    let restored = Claim::new("restored", "ext4");
    controller.call(restored.restore(&snapshot, 96))?;
    assert!(allows(&controller, &shared_claim("restored"))? && allows(&controller, &clone)?);
    cluster.ctl("share stop clone")?;
    assert!(status_of(&controller, "clone")?.volume_condition.context("no condition")?.abnormal);
    controller.refuses(attach(&clone, "a"), Code::Unavailable, "blockctl share start clone")?;

    controller.call(requests::delete_snapshot(&snapshot))?;
    controller.call(restored.delete())?;
    controller.call(clone.delete())?;
    check_empty(&cluster, &[])?;
    drop((controller, daemon));
    cluster.destroy()
}

fn a_share_and_a_disk_are_not_confused(controller: &Plugin, share: &Claim) -> Result<()> {
    let raw = Claim::new(&share.name, "block");
    assert!(allows(controller, share)? && !allows(controller, &raw)?);
    controller.refuses(raw.create(64), Code::AlreadyExists, "it is a share")?;
    controller.refuses(attach(&raw, "a"), Code::InvalidArgument, "not a raw device")?;

    let disk = shared_claim("disk");
    controller.call(Claim::new("disk", "ext4").create(16))?;
    assert!(!allows(controller, &disk)?);
    controller.refuses(disk.create(16), Code::AlreadyExists, "not a share")?;
    controller.refuses(attach(&disk, "a"), Code::InvalidArgument, "not a share")?;
    controller.refuses(shared_claim("copy").copy("disk"), Code::InvalidArgument, "source disk")?;
    controller.call(disk.delete()).map(drop)
}

/// Starts a pod with a tmpfs in place of the share. Returns it with the arguments of the mount that was replaced.
fn start_pod<'a>(controller: &Plugin, worker: &'a Worker, claim: &Claim) -> Result<(Use<'a>, String)> {
    let record = worker.dir.join("mount-arguments");
    worker
        .intercept_once("mount", &format!(r#"echo "$@" > {}; mount -t tmpfs "$6" "$7""#, record.display()))?;
    let mut pod = claim.on(worker)?;
    pod.context = controller.call(pod.attach())?.publish_context;
    // On a busy machine, the server may start later than one call waits.
    eventually(120, || worker.plugin.call(pod.stage()))?;
    worker.plugin.call(pod.publish(false))?;
    Ok((pod, fs::read_to_string(record)?))
}

#[test]
fn a_host_mounts_a_share_through_its_relay_and_flushes_it_before_the_unmount() -> Result<()> {
    if !can_serve()? {
        return Ok(());
    }
    let cluster = start_cluster(&Host::shared()?, "1GiB")?;
    let controller = Plugin::controller(&cluster)?;
    let claim = shared_claim("media");
    let daemon = serve(&cluster, &controller, &claim)?;
    let worker = Worker::start(&cluster, "vm1")?;
    let node = &worker.plugin;
    node.refuses(claim.on(&worker)?.stage(), Code::InvalidArgument, "not a share")?;
    let (pod, arguments) = start_pod(&controller, &worker, &claim)?;
    let options = Vec::from_iter(arguments.split([' ', ',']));
    ensure!(["nfs4", "vers=4.1", "hard", "noatime"].iter().all(|word| options.contains(word)), "{arguments}");
    pod.write(1)?;

    node.restart()?;
    node.call(pod.stage())?;
    node.call(pod.publish(false))?;
    let reader = pod.second_pod();
    node.call(reader.publish(true))?;
    assert!(reader.read()? == 1 && reader.write(9).is_err());
    node.refuses(reader.publish(false), Code::AlreadyExists, "another way")?;
    node.call(reader.unpublish())?;
    assert!(pod.size()? > 0);
    health::wait_for(&worker, &pod, None)?;

    // A host that was given up gets errors, because its old pods could otherwise never end.
    let option = |key: &str| options.iter().find_map(|word| word.strip_prefix(key)).context("no such option");
    let relay = SocketAddr::new(option("addr=")?.parse()?, option("port=")?.parse()?);
    let wait_for_status = |expected: u32| {
        eventually(120, || {
            let status = call_null(&connect_privileged(Ipv4Addr::LOCALHOST.into(), relay)?)?;
            ensure!(status == expected, "the status is {status}");
            Ok(())
        })
    };
    const SYSTEM_ERR: u32 = 5;
    wait_for_status(0)?;
    controller.call(detach(&claim, "blockd:vm1"))?;
    wait_for_status(SYSTEM_ERR)?;
    controller.call(pod.attach())?;
    wait_for_status(0)?;

    node.refuses(pod.unstage(), Code::FailedPrecondition, "still published")?;
    let record = worker.dir.join("flushed");
    worker.intercept_once("sync", &format!(r#"ls "$2" > {}"#, record.display()))?;
    pod.stop(&controller)?;
    assert_eq!(fs::read_to_string(record)?, "data\n");
    controller.call(claim.delete())?;
    check_empty(&cluster, &[&worker])?;
    drop((controller, worker, daemon));
    cluster.destroy()
}

/// Mounts a FUSE file system that never responds. Like a share that is down, it makes every access wait, until the
/// returned file is closed.
fn mount_silent(path: &Path) -> Result<File> {
    fs::create_dir_all(path)?;
    let fuse = File::options().read(true).write(true).open("/dev/fuse")?;
    let mut mount = Command::new("mount");
    mount.words("-i --no-canonicalize -t fuse -o fd=0,rootmode=40000,user_id=0,group_id=0 127.64.0.1:/");
    ensure!(mount.arg(path).stdin(fuse.try_clone()?).status()?.success(), "cannot mount FUSE");
    Ok(fuse)
}

#[test]
#[ignore = "takes two minutes"]
fn a_slow_share_stays_mounted_and_a_silent_one_holds_up_no_call() -> Result<()> {
    if !can_serve()? {
        return Ok(());
    }
    let cluster = start_cluster(&Host::shared()?, "1GiB")?;
    let controller = Plugin::controller(&cluster)?;
    let claim = shared_claim("media");
    let daemon = serve(&cluster, &controller, &claim)?;
    let worker = Worker::start(&cluster, "vm1")?;
    let node = &worker.plugin;
    let (pod, _) = start_pod(&controller, &worker, &claim)?;
    node.call(pod.unpublish())?;
    worker.intercept_once("sync", "exec sleep 600")?;
    node.refuses(pod.unstage(), Code::Unavailable, "cached writes")?;
    assert_eq!(worker.mounts()?.len(), 1);
    node.call(pod.unstage())?;

    let _staged = mount_silent(Path::new(&pod.stage().staging_target_path))?;
    let _published = mount_silent(&pod.target)?;
    health::wait_for(&worker, &pod, Some("does not respond"))?;
    pod.stop(&controller)?;
    controller.call(claim.delete())?;
    check_empty(&cluster, &[&worker])?;
    drop((controller, worker, daemon));
    cluster.destroy()
}
