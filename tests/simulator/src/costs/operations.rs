//! The measured operations, and the dimensions that their costs may follow.

use super::Dimension::{self, Data, History, Size, Volumes};
use crate::cluster::host::Input;
use crate::cluster::net::HostIndex;
use crate::workload::driver::RequestKind;
use crate::workload::guest::{ClientState, Volume};
use crate::workload::layout::CHUNK_BLOCKS;
use crate::world::{Failure, Scheduled, World};
use cluster::exports::rewind;
use cluster::stored::setting_set::Setting;
use history_checker::VolumeNumber;
use node::Event;
use proto::Span;
use proto::limits::{BLOCK, BLOCKS_PER_EXTENT, CHUNK_SHIFT_MIN};
use schema::{rpc, v1};

/// The host on which all guests start.
pub const GUEST_HOST: HostIndex = 0;
/// The host that takes the first volume over.
const SECOND_HOST: HostIndex = 1;
/// The host without guests that fails, and whose drives are drained and replaced.
pub const PEER_HOST: HostIndex = 2;
/// How long that host is away.
const DOWNTIME: Span = Span::secs(12);

type Outcome = Result<(), Failure>;

pub struct Operation {
    pub name: &'static str,
    /// Performs the operation on the first volume, and waits until it has taken effect.
    pub run: fn(&mut World) -> Outcome,
    /// The dimensions in proportion to which the work, the messages, the Raft entries and the drive I/Os may grow.
    pub follows: [&'static [Dimension]; 4],
}

const NOTHING: &[Dimension] = &[];
const SIZE: &[Dimension] = &[Size];
const STORED: &[Dimension] = &[Size, Data, History, Volumes];
const REPLICAS: &[Dimension] = &[Size, Volumes];

/// All operations. Each begins in the state that the previous one has left.
pub const OPERATIONS: &[Operation] = &[
    Operation { name: "idle minute", run: idle_minute, follows: [&[Volumes], &[Volumes], NOTHING, NOTHING] },
    Operation { name: "read", run: read, follows: [NOTHING; 4] },
    Operation { name: "write", run: write, follows: [NOTHING; 4] },
    Operation { name: "snapshot", run: snapshot, follows: [NOTHING; 4] },
    Operation { name: "snapshot deletion", run: delete_snapshot, follows: [NOTHING; 4] },
    Operation { name: "detach", run: detach, follows: [NOTHING; 4] },
    Operation { name: "attach", run: attach, follows: [SIZE, NOTHING, NOTHING, NOTHING] },
    Operation { name: "takeover", run: take_over, follows: [SIZE, NOTHING, NOTHING, NOTHING] },
    Operation { name: "scrub", run: scrub, follows: [STORED, NOTHING, NOTHING, STORED] },
    Operation { name: "restart", run: restart, follows: [STORED, REPLICAS, REPLICAS, STORED] },
    Operation { name: "crash", run: crash, follows: [STORED, REPLICAS, REPLICAS, STORED] },
    Operation { name: "drain", run: drain, follows: [STORED, STORED, REPLICAS, STORED] },
    Operation { name: "rebuild", run: rebuild, follows: [STORED, STORED, REPLICAS, STORED] },
    Operation { name: "grow", run: grow, follows: [NOTHING; 4] },
    Operation { name: "create", run: create, follows: [SIZE; 4] },
    Operation { name: "clone", run: clone, follows: [SIZE; 4] },
    Operation { name: "rollback", run: roll_back, follows: [SIZE; 4] },
    Operation {
        name: "expiry",
        run: expire,
        follows: [&[Data, History], &[History, Volumes], &[History], &[History]],
    },
    Operation { name: "delete", run: delete, follows: [&[Size, Data], SIZE, SIZE, &[Size, Data]] },
];

/// Lets a minute begin after one in which no guest has written.
fn idle_minute(world: &mut World) -> Outcome {
    world.skip_to_next_minute();
    let minute = Some(world.wall_clock_ms());
    world.run_until(|world| {
        let state = &world.metad.state;
        state.volumes().keys().all(|volume| rewind::last_minute(state, *volume) == minute)
    })
}

/// Reads each block of an extent with a long history.
fn read(world: &mut World) -> Outcome {
    (0..BLOCKS_PER_EXTENT.into()).try_for_each(|first| world.request(RequestKind::Read { first, count: 1 }))
}

/// Writes each block of an extent with a long history.
fn write(world: &mut World) -> Outcome {
    (0..BLOCKS_PER_EXTENT.into()).try_for_each(|first| world.request(RequestKind::Write { first, count: 1 }))
}

fn write_one_block(world: &mut World) -> Outcome {
    world.request(RequestKind::Write { first: 3, count: 1 })
}

/// Takes a snapshot that differs from the previous view in one block.
fn snapshot(world: &mut World) -> Outcome {
    write_one_block(world)?;
    world.request_snapshot(&[0]);
    world.run_until(|world| world.visible_rows().iter().any(|row| row.sealed))?;
    // Only the snapshot needs the block from here on.
    write_one_block(world)
}

fn delete_snapshot(world: &mut World) -> Outcome {
    world.delete_snapshot(&world.visible_rows()[0]);
    world.run_until(|world| world.visible_rows().is_empty())
}

fn detach(world: &mut World) -> Outcome {
    world.volumes[0].keep_detached = true;
    world.volumes[0].clients.last_mut().expect("the volume is attached").state = ClientState::Leaving;
    world.leave_if_idle(0);
    world.run_until(|world| world.session_of(0).is_none())
}

fn attach(world: &mut World) -> Outcome {
    world.attach(GUEST_HOST, false)
}

fn take_over(world: &mut World) -> Outcome {
    write_one_block(world)?;
    let old = world.volumes[0].clients.last_mut().expect("the volume is attached");
    old.displaced = true;
    let client = old.number;
    world.attach(SECOND_HOST, true)?;
    world.close_displaced_client(0, client);
    Ok(())
}

/// Lets every drive scrub for as long as one pass takes. A pass also reads the metadata of the drive.
fn scrub(world: &mut World) -> Outcome {
    let set_period = |world: &mut World, period: Span| {
        world.metad.set(Setting::Scrub(period.as_millis()));
    };
    let period = Span::secs(20);
    set_period(world, period);
    world.run_for(period)?;
    world.run_until(|world| world.stores(GUEST_HOST).all(|(_, store)| store.usage().scrubbed_bytes > 0))?;
    set_period(world, world.scenario.scrub);
    Ok(())
}

/// Stops a node cleanly, and starts it after it has missed one block.
fn restart(world: &mut World) -> Outcome {
    world.input(PEER_HOST, world.hosts[PEER_HOST].run_id, Input::Event(Event::Shutdown));
    world.run_until(|world| !world.hosts[PEER_HOST].runs())?;
    world.schedule(DOWNTIME, Scheduled::Start { host: PEER_HOST });
    write_one_block(world)?;
    world.run_until(|world| world.hosts[PEER_HOST].runs())
}

/// Cuts the power of a node, and starts it after it has missed one block.
fn crash(world: &mut World) -> Outcome {
    write_one_block(world)?;
    world.power_loss(PEER_HOST, DOWNTIME);
    write_one_block(world)?;
    world.run_until(|world| world.hosts[PEER_HOST].runs())
}

/// Moves all replicas of a node from its first drive to its second.
fn drain(world: &mut World) -> Outcome {
    let [from, to] = [0, 1].map(|disk| world.hosts[PEER_HOST].disks[disk].id);
    world.set_draining(to, false);
    world.run_until(|world| !world.metad.state.drives()[&to].retired)?;
    world.set_draining(from, true);
    world.run_until(|world| world.metad.state.replicas_on(from) == 0)
}

/// Replaces that second drive with an empty one.
fn rebuild(world: &mut World) -> Outcome {
    let old = world.hosts[PEER_HOST].disks[1].id;
    world.replace_drive(PEER_HOST, 1);
    world.run_until(|world| !world.metad.state.drives().contains_key(&old))
}

/// Adds one chunk.
fn grow(world: &mut World) -> Outcome {
    let size = world.scenario.bytes_of(&world.volumes[0].layout) + CHUNK_BLOCKS * BLOCK as u64;
    let name = world.volumes[0].name.clone();
    world.call(rpc::ResizeVolume, v1::ResizeVolumeRequest { name, size, ..Default::default() });
    world.run_until(|world| {
        world.volumes[0].current_client().is_some_and(|client| client.size * BLOCK as u64 == size)
    })
}

/// Creates another volume of the same size.
fn create(world: &mut World) -> Outcome {
    let name = "created";
    let (layout, mix) = world.scenario.volumes[0].clone();
    let number = VolumeNumber(u32::try_from(world.volumes.len() + 1).expect("there are few volumes"));
    world.volumes.push(Volume::new(name.into(), number, layout, mix, false));
    let request = v1::CreateVolumeRequest {
        name: name.into(),
        size: world.scenario.bytes_of(&layout),
        chunk_bytes: 1 << CHUNK_SHIFT_MIN,
        copies: 3,
        ..Default::default()
    };
    world.call(rpc::CreateVolume, request);
    world.run_until(|world| world.metad.ready(name))
}

/// Clones the current contents, and attaches the clone.
fn clone(world: &mut World) -> Outcome {
    let clone = world.volumes.len();
    let source = world.volumes[0].name.clone();
    let request = v1::CloneVolumeRequest { source, name: "clone".into(), ..Default::default() };
    world.call(rpc::CloneVolume, request);
    await_guest(world, clone)
}

/// Takes a snapshot, detaches the volume, rolls it back and attaches it again.
fn roll_back(world: &mut World) -> Outcome {
    snapshot(world)?;
    detach(world)?;
    let successor = world.volumes.len();
    let name = v1::SnapshotName {
        volume: world.volumes[0].name.clone(),
        snapshot: world.visible_rows().remove(0).name,
    };
    let request =
        v1::RollbackVolumeRequest { name: Some(name), no_safety_snapshot: true, ..Default::default() };
    world.call(rpc::RollbackVolume, request);
    await_guest(world, successor)
}

fn await_guest(world: &mut World, volume: usize) -> Outcome {
    world.run_until(|world| {
        world
            .volumes
            .get(volume)
            .and_then(Volume::current_client)
            .is_some_and(|client| client.state == ClientState::Open)
    })
}

/// Lets the whole history expire at once. All data of the volume was written during that history.
fn expire(world: &mut World) -> Outcome {
    let name = world.volumes[0].name.clone();
    let (volume, _) = world.metad.state.volume_named(&name).expect("the volume exists");
    world.switch_history_of(name, false);
    world.run_until(|world| rewind::rewind_window_ms(&world.metad.state, volume) == 0)?;
    world.skip_to_next_minute();
    world.run_until(|world| rewind::last_minute(&world.metad.state, volume).is_none())
}

/// Erases the clone and the volume.
fn delete(world: &mut World) -> Outcome {
    for name in ["clone".to_owned(), world.volumes[0].name.clone()] {
        let request = v1::DeleteVolumeRequest {
            name: name.clone(),
            force: "not needed any more".into(),
            with_snapshots: true,
            now: true,
            ..Default::default()
        };
        world.call(rpc::DeleteVolume, request);
        world.run_until(|world| world.metad.branch(&name).is_none())?;
    }
    Ok(())
}
