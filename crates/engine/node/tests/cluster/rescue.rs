//! `blockctl recovery rescue` after a power failure on drives that ignore flushes. See
//! `docs/internals/consistency.md#rescue`.
//!
//! The tests run real nodes, stores and metadata in virtual time, on the `Cluster` of `harness`.

use super::*;
use cluster::core::placement::new_chunks::Plan;
use proto::JobId;
use schema::v1::RescueOutcome;
use schema::{rpc, v1};
use std::collections::BTreeMap;

/// The blocks that the guest uses in each of the two chunks.
const BLOCKS: u64 = 64;
const CHUNK_BYTES: u64 = 1 << 24;
/// Longer than any wait of a rescue or a recovery.
const LONG: Span = Span::secs(100);
/// Longer than the default wait for an absent host, and the survey's wait after it.
const SURVEY_TIMEOUT: Span = Span::secs(400);

/// The number of the write that each block has, by its byte offset. A block that was never written has 0.
type Image = BTreeMap<u64, u64>;

/// A guest of volume `v`, and the cluster that it runs on.
struct World {
    cluster: Cluster,
    /// The node on which volumes are opened.
    guest: u32,
    branch: BranchId,
    rng: Xoshiro256PlusPlus,
    image: Image,
    /// The offset and the number of each write so far.
    writes: Vec<(u64, u64)>,
    exports: u64,
}

fn contents(offset: u64, number: u64) -> Vec<u8> {
    let word = if number == 0 { 0 } else { offset << 24 | number };
    word.to_le_bytes().repeat(512)
}

impl World {
    /// Returns a volume on nodes 1 to 3 that is open as export 1 on the last node, and has some durable data.
    fn new(nodes: u32, seed: u64) -> World {
        let (cluster, branch) = with_nodes_and_volume(nodes, 2);
        World::with_cluster(cluster, branch, nodes, seed)
    }

    /// Like [`World::new`], for a cluster that already has the volume.
    fn with_cluster(mut cluster: Cluster, branch: BranchId, nodes: u32, seed: u64) -> World {
        cluster.open(nodes, 1, "v");
        let offsets =
            (0..2).flat_map(|chunk| (0..BLOCKS).map(move |block| chunk * CHUNK_BYTES + block * 4096));
        let image = offsets.map(|offset| (offset, 0)).collect();
        let rng = Xoshiro256PlusPlus::seed_from_u64(seed);
        let mut world = World { cluster, guest: nodes, branch, rng, image, writes: Vec::new(), exports: 1 };
        world.commit(30);
        world.cluster.run(Span::secs(5));
        world
    }

    /// Writes and flushes single blocks and whole extents.
    fn commit(&mut self, count: usize) {
        for _ in 0..count {
            let blocks = if self.rng.random_range(0..4) == 0 { 16 } else { 1 };
            let first = self.rng.random_range(0..BLOCKS / blocks) * blocks;
            let start = self.rng.random_range(0..2) * CHUNK_BYTES + first * 4096;
            let number = self.writes.len() as u64 + 1;

            let mut data = Vec::new();
            for offset in (0..blocks).map(|block| start + block * 4096) {
                data.extend(contents(offset, number));
                self.image.insert(offset, number);
                self.writes.push((offset, number));
            }
            self.cluster.write(self.guest, self.exports, start, &data);
            self.cluster.execute(self.guest, self.exports, GuestOp::Flush, Span::secs(8)).unwrap();
        }
    }

    fn snapshot(&mut self, name: &str) -> Image {
        take_snapshot(&mut self.cluster, self.branch, name);
        self.cluster.run(Span::secs(5));
        self.image.clone()
    }

    fn ignore_flushes(&mut self) {
        (1..=3).for_each(|node| self.cluster.host(node).media[0].ignore_flushes());
    }

    /// Cuts the power of a storage node. `lose` decides what its drive loses.
    fn cut_power(&mut self, node: u32, lose: impl FnOnce(&mut fake_drive::Medium, &mut Xoshiro256PlusPlus)) {
        let host = self.cluster.host(node);
        host.expects_drive_failure = true;
        lose(&mut host.media[0], &mut self.rng);
        host.media[0].honor_flushes();
        self.cluster.power_off(node);
    }

    /// Writes, and cuts the power of nodes 1 to 3. Each loses the journal header of one of these writes.
    fn damage_all_journals(&mut self) {
        let before = [1, 2, 3].map(|node| journal_headers(self.cluster.medium(node)).len());
        self.commit(12);
        for (node, before) in (1..).zip(before) {
            let lost = journal_headers(self.cluster.medium(node))[before + 2 * node as usize];
            self.cut_power(node, |medium, _| medium.flip_bit(lost, 2000));
        }
    }

    fn start(&mut self, nodes: &[u32]) {
        nodes.iter().for_each(|node| self.cluster.start(*node));
        self.cluster.run(Span::secs(15));
    }

    fn plan(&mut self, surviving_blocks: bool) -> v1::RescuePlan {
        let end = self.cluster.now + SURVEY_TIMEOUT;
        loop {
            let plan = self.cluster.metad.call(rpc::PlanRescue, v1::PlanRescueRequest { surviving_blocks });
            if plan.ready {
                return plan;
            }
            assert!(self.cluster.now < end, "{plan:?} {}", self.cluster.diagnostics());
            self.cluster.run(Span::millis(250));
        }
    }

    fn confirm(
        &mut self,
        plan: &v1::RescuePlan,
        surviving_blocks: bool,
    ) -> Result<JobId, cluster::AdminRefusal> {
        let request_id = self.rng.random::<[u8; 16]>().to_vec();
        let request = v1::RescueRequest {
            fingerprint: plan.fingerprint,
            surviving_blocks,
            reason: "test".into(),
            request_id,
        };
        Ok(JobId(self.cluster.metad.try_call(rpc::Rescue, request)?.id))
    }

    fn wait(&mut self, job: JobId) -> v1::JobState {
        self.cluster.wait_for(LONG, |cluster| cluster.metad.state.jobs()[&job].has_ended());
        self.cluster.metad.state.jobs()[&job].state()
    }

    /// Plans and carries out a rescue.
    fn rescue(&mut self, surviving_blocks: bool) -> v1::RescuePlan {
        let plan = self.plan(surviving_blocks);
        let job = self.confirm(&plan, surviving_blocks).unwrap();
        assert_eq!(self.wait(job), v1::JobState::Done, "{:?}", self.cluster.metad.state.jobs()[&job]);
        plan
    }

    /// Opens a volume or a snapshot as a new export, and returns the blocks that can be read. Asserts that each has data
    /// which was written there.
    fn read(&mut self, name: &str) -> Image {
        self.exports += 1;
        self.cluster.open(self.guest, self.exports, name);
        let mut image = Image::new();
        for &offset in self.image.keys() {
            let read = GuestOp::Read { offset, len: 4096 };
            if self.cluster.execute(self.guest, self.exports, read, LONG).is_err() {
                continue;
            }
            let data = self.cluster.read(self.guest, self.exports, offset, 4096);
            let number = u64::from_le_bytes(data[..8].try_into().unwrap()) & 0xff_ffff;
            assert!(
                data == contents(offset, number) && (number == 0 || self.writes.contains(&(offset, number)))
            );
            image.insert(offset, number);
        }
        image
    }

    fn check(&mut self, code: &str) -> Vec<v1::HealthCheck> {
        let checks = self.cluster.metad.call(rpc::Status, v1::StatusRequest {}).checks;
        checks.into_iter().filter(|check| check.code == code).collect()
    }

    fn show_volume(&mut self) -> v1::Volume {
        let request = v1::ShowVolumeRequest { name: "v".into(), ..Default::default() };
        self.cluster.metad.call(rpc::ShowVolume, request).volume.unwrap()
    }

    fn drive_hashes(&self) -> [u64; 3] {
        [1, 2, 3].map(|node| self.cluster.medium(node).content_hash())
    }
}

/// Returns three hosts whose drives have all been refused, and the contents of the snapshot `s`.
fn with_three_refused_drives() -> (World, Image) {
    let mut world = World::new(3, 1);
    let snapshot = world.snapshot("s");
    world.damage_all_journals();
    world.start(&[1, 2, 3]);
    let failures =
        Vec::from_iter(world.cluster.seen.drive_failures.iter().map(|(_, failure)| failure.clone()));
    assert_eq!(failures, vec![Failure::JournalLost; 3]);
    (world, snapshot)
}

#[test]
fn three_refused_drives_return_to_the_newest_snapshot_and_keep_the_rest() {
    let (mut world, snapshot) = with_three_refused_drives();
    for code in ["VOLUME_UNAVAILABLE", "DRIVE_DOWN"] {
        assert!(world.check(code)[0].action.contains("blockctl recovery rescue"), "{code}");
    }

    let plan = world.rescue(false);
    assert_eq!(plan.drives.len(), 3);
    assert_eq!((plan.volumes[0].outcome(), plan.volumes[0].point.as_str()), (RescueOutcome::Snapshot, "s"));
    assert_eq!(world.check("DRIVE_IGNORES_FLUSHES").len(), 3);

    // Node 3 has lost the least, and its contents are kept as a snapshot.
    let survived = world.read("v@rescue-j1.incomplete");
    assert!(survived.len() == snapshot.len() && survived != snapshot);
    assert_eq!(world.read("v"), snapshot);
    world.commit(3);

    // A backup can take its changes only from a snapshot of the same branch.
    assert_ne!(world.cluster.metad.state.volume_named("v").unwrap().1.branch, world.branch);

    // The other replicas stay until they are given up, and the chunks are then rebuilt.
    world.cluster.run(LONG);
    assert_eq!(world.check("COPY_SET_ASIDE").len(), 2);
    for node in [1, 2] {
        assert!(world.cluster.store(node).replica(world.branch, ChunkIndex(0)).is_some());
        let request =
            v1::GiveUpKeptRequest { drive: drive_of(node).0, reason: "checked".into(), ..Default::default() };
        world.cluster.metad.call(rpc::GiveUpKept, request);
    }
    let branch = world.branch;
    world.cluster.wait_for(LONG, |cluster| cluster.metad.state.chunks(branch).unwrap().unhealthy() == 0);
    assert_eq!(world.read("v@s"), snapshot);
}

#[test]
fn copies_that_are_given_up_stay_while_the_chosen_one_is_down() {
    let (mut world, snapshot) = with_three_refused_drives();
    world.rescue(false);
    world.cluster.run(LONG);
    assert!(world.check("VOLUME_BELOW_MIN").is_empty(), "no guest writes to the old branch");
    assert_eq!(world.show_volume().state(), v1::VolumeState::Degraded, "its older data has one copy");

    world.cluster.kill(3);
    world.cluster.run(Span::secs(20));
    assert_eq!(world.show_volume().state(), v1::VolumeState::Unavailable);
    assert!(world.check("COPY_SET_ASIDE").iter().all(|check| !check.action.contains("give-up")));
    let request =
        v1::GiveUpKeptRequest { drive: drive_of(1).0, reason: "too early".into(), ..Default::default() };
    world.cluster.metad.call(rpc::GiveUpKept, request);
    world.cluster.run(LONG);
    assert!(world.cluster.store(1).replica(world.branch, ChunkIndex(0)).is_some());
    assert_eq!(world.check("COPY_KEPT").len(), 1);

    world.start(&[3]);
    world.cluster.run(LONG);
    assert!(world.check("COPY_KEPT").is_empty());
    assert_eq!(world.read("v"), snapshot);
}

#[test]
fn a_volume_that_has_grown_since_its_snapshot_keeps_its_size() {
    let mut cluster = Cluster::new(3);
    cluster.run(Span::millis(300));
    let branch = cluster.metad.create("v", CHUNK_BYTES + (8 << 20), &[1, 2, 3]);
    wait_created(&mut cluster, branch, 1);
    let mut world = World::with_cluster(cluster, branch, 3, 1);
    let snapshot = world.snapshot("s");

    let volume = world.cluster.metad.volume(branch);
    let from = CHUNK_BYTES + (8 << 20);
    world.cluster.metad.apply(stored::VolumeResize {
        volume,
        from,
        to: 2 * CHUNK_BYTES,
        plan: Plan::default(),
    });
    world.cluster.run(Span::secs(5));
    world.damage_all_journals();
    world.start(&[1, 2, 3]);

    assert_eq!(world.rescue(false).volumes[0].point, "s");
    assert_eq!(world.show_volume().size, 2 * CHUNK_BYTES);
    assert_eq!(world.read("v"), snapshot);
    assert_eq!(world.cluster.read(3, world.exports, from, 4096), [0; 4096]);
}

#[test]
fn a_plan_changes_nothing_and_the_drives_are_refused_again_when_it_expires() {
    let (mut world, _) = with_three_refused_drives();
    let before = (world.drive_hashes(), world.cluster.metad.chunks(world.branch));

    let plan = world.plan(false);
    assert_eq!(plan.drives.len(), 3);
    world.cluster.run(Span::secs(1000));
    assert_eq!(world.cluster.seen.drive_failures.len(), 6);
    assert!(before == (world.drive_hashes(), world.cluster.metad.chunks(world.branch)));
    assert!(world.check("DRIVE_IGNORES_FLUSHES").is_empty());
    assert!(world.confirm(&plan, false).is_err());
}

#[test]
fn only_the_plan_that_was_shown_is_carried_out() {
    let (mut world, _) = with_three_refused_drives();
    let plan = world.plan(false);
    assert!(world.confirm(&plan, true).is_err());

    world.cluster.power_off(3);
    world.cluster.run(Span::secs(20));
    assert!(world.confirm(&plan, false).is_err());
    assert_eq!(world.rescue(false).volumes[0].absent_nodes, ["n3"]);
}

#[test]
fn surviving_blocks_are_marked_and_the_earlier_guest_is_fenced() {
    let mut world = World::new(4, 2);
    let snapshot = world.snapshot("s");
    world.damage_all_journals();
    world.start(&[1, 2, 3]);

    assert_eq!(world.rescue(true).volumes[0].outcome(), RescueOutcome::SurvivingBlocks);
    assert_eq!(world.show_volume().labels["rescued"], "not-crash-consistent");

    let read = world.cluster.execute(4, 1, GuestOp::Read { offset: 0, len: 4096 }, LONG);
    assert!(read.is_err(), "the guest has seen writes that are lost");
    world.cluster.close(4, 1);
    world.cluster.run(Span::secs(5));
    let image = world.read("v");
    assert!(image.iter().all(|(offset, number)| *number >= snapshot[offset]) && image != snapshot);
}

#[test]
fn a_volume_with_a_sound_replica_is_listed_but_not_changed() {
    let mut world = World::new(4, 2);
    let other = world.cluster.metad.create("other", CHUNK_BYTES, &[2, 3, 4]);
    wait_created(&mut world.cluster, other, 2);
    world.damage_all_journals();
    world.start(&[1, 2, 3]);

    let plan = world.rescue(false);
    assert_eq!((plan.volumes.len(), plan.unchecked_volumes), (1, vec!["other".to_owned()]));
    assert_eq!(world.cluster.metad.state.volume_named("other").unwrap().1.branch, other);
}

#[test]
fn an_idle_volume_keeps_its_newest_state_and_all_copies() {
    let mut world = World::new(3, 3);
    world.snapshot("s");
    world.commit(5);
    world.cluster.close(3, 1);
    world.cluster.run(Span::secs(20));
    let idle = world.image.clone();

    let busy = world.cluster.metad.create("busy", 2 * CHUNK_BYTES, &[1, 2, 3]);
    wait_created(&mut world.cluster, busy, 1);
    world.exports += 1;
    world.cluster.open(3, world.exports, "busy");
    world.cluster.run(Span::secs(5));
    world.damage_all_journals();
    world.start(&[1, 2, 3]);

    let plan = world.rescue(false);
    let outcomes = Vec::from_iter(plan.volumes.iter().map(|volume| (volume.name.as_str(), volume.outcome())));
    assert_eq!(outcomes, [("busy", RescueOutcome::SurvivingBlocks), ("v", RescueOutcome::Current)]);
    assert_eq!((plan.volumes[1].copies_set_aside, plan.volumes[1].incomplete_snapshots.len()), (0, 0));
    assert_eq!(world.read("v"), idle);
}

/// Returns a volume whose survivors 1 and 2 have silently lost different amounts of the writes before the snapshot `new`,
/// and the contents that node 2 has kept.
fn with_silent_losses() -> (World, Image) {
    let mut world = World::new(3, 4);
    world.cluster.metad.set(Setting::DownOut(20_000));
    let mut kept = world.snapshot("old");
    for node in [1, 2] {
        kept = world.image.clone();
        world.cluster.host(node).media[0].ignore_flushes();
        world.commit(10);
        world.cluster.run(Span::secs(5));
    }
    world.snapshot("new");
    for node in 1..=3 {
        world.cut_power(node, |medium, _| medium.power_loss(&mut |_| 0));
    }
    world.guest = 1;
    world.start(&[1, 2]);
    world.cluster.run(Span::secs(40));
    (world, kept)
}

#[test]
fn a_snapshot_whose_writes_are_lost_does_not_verify_even_after_a_restart() {
    let (mut world, kept) = with_silent_losses();
    assert!(world.check("AWAITING_ABSENT_HOST")[0].action.contains("blockctl recovery rescue"));

    // By now the drives have been notified of the snapshot again.
    assert!(world.cluster.store(2).serves_snapshot(world.branch, ChunkIndex(0), Generation(2)));
    world.cluster.kill(2);
    world.start(&[2]);

    let plan = world.rescue(false);
    assert_eq!(plan.volumes[0].outcome(), RescueOutcome::Current);
    assert_eq!(plan.volumes[0].incomplete_snapshots, ["new"]);
    assert_eq!(Vec::from_iter(plan.drives.iter().map(|drive| drive.node_name.as_str())), ["n1"]);
    assert!(world.cluster.metad.is_sealed(world.branch, "new.incomplete"));
    assert_eq!(world.read("v"), kept);

    // The absent host has the only copy of the later writes.
    world.start(&[3]);
    world.cluster.run(LONG);
    assert!(world.cluster.store(3).replica(world.branch, ChunkIndex(0)).is_some());
}

#[test]
fn a_volume_that_waits_for_a_host_on_honest_drives_needs_no_rescue() {
    let mut world = World::new(3, 5);
    world.commit(5);
    (1..=3).for_each(|node| world.cluster.power_off(node));
    world.start(&[1, 2]);
    assert!(!world.check("AWAITING_ABSENT_HOST").is_empty());
    assert!(world.plan(false).volumes.is_empty());
}

#[test]
fn a_volume_with_two_honest_survivors_is_not_rescued_during_its_wait() {
    let mut world = World::new(3, 7);
    world.snapshot("s");
    let before = journal_headers(world.cluster.medium(3)).len();
    world.commit(12);
    let lost = journal_headers(world.cluster.medium(3))[before + 2];
    world.cut_power(3, |medium, _| medium.flip_bit(lost, 2000));
    (1..=2).for_each(|node| world.cluster.power_off(node));
    world.start(&[1, 2, 3]);
    assert!(!world.check("AWAITING_ABSENT_HOST").is_empty());

    let plan = world.rescue(false);
    assert_eq!((plan.drives.len(), plan.volumes.len()), (1, 0));
    assert_eq!(world.read("v"), world.image);
}

#[test]
fn a_volume_that_all_its_drives_have_forgotten_is_listed() {
    let mut world = World::new(3, 8);
    world.ignore_flushes();
    let new = world.cluster.metad.create("new", CHUNK_BYTES, &[1, 2, 3]);
    wait_created(&mut world.cluster, new, 1);
    for node in 1..=3 {
        world.cut_power(node, |medium, _| medium.power_loss(&mut |_| 0));
    }
    world.start(&[1, 2, 3]);

    let plan = world.plan(false);
    let outcomes = Vec::from_iter(plan.volumes.iter().map(|volume| (volume.name.as_str(), volume.outcome())));
    assert_eq!(outcomes, [("new", RescueOutcome::Unavailable)]);
}

#[test]
fn a_volume_that_only_refused_drives_remember_is_rescued() {
    let mut world = World::new(3, 8);
    world.cluster.host(1).media[0].ignore_flushes();
    let new = world.cluster.metad.create("new", CHUNK_BYTES, &[1, 2, 3]);
    wait_created(&mut world.cluster, new, 1);

    let before = [2, 3].map(|node| (node, journal_headers(world.cluster.medium(node)).len()));
    world.commit(12);
    world.cut_power(1, |medium, _| medium.power_loss(&mut |_| 0));
    for (node, before) in before {
        let lost = journal_headers(world.cluster.medium(node))[before + 4];
        world.cut_power(node, |medium, _| medium.flip_bit(lost, 2000));
    }
    world.start(&[1, 2, 3]);

    let plan = world.rescue(false);
    assert!(plan.volumes.iter().any(|volume| volume.name == "new"), "{plan:?}");
    world.cluster.open(3, 2, "new");
    assert_eq!(world.cluster.read(3, 2, 0, 4096), [0; 4096]);
}

#[test]
fn bad_blocks_come_from_other_replicas_or_keep_their_snapshots_from_verifying() {
    let mut world = World::new(3, 6);
    let old = world.snapshot("old");
    world.commit(10);
    let new = world.snapshot("new");

    // One block of `new` is bad everywhere, and one of `old` is intact only on the replica that is furthest behind.
    let changed = *new.keys().find(|offset| old[offset] != new[offset]).unwrap();
    let written = *old.keys().find(|offset| old[offset] != 0).unwrap();
    for (offset, generation, nodes) in [(changed, 2, 1..=3), (written, 1, 2..=3)] {
        let chunk = ChunkIndex(u32::try_from(offset / CHUNK_BYTES).unwrap());
        let block = u32::try_from(offset % CHUNK_BYTES / 4096).unwrap();
        for node in nodes {
            let place = world.cluster.store(node).location(
                world.branch,
                chunk,
                block,
                View::At(Generation(generation)),
            );
            world.cluster.host(node).media[0].flip_bit(place.unwrap(), 5);
        }
    }
    world.damage_all_journals();
    world.start(&[1, 2, 3]);

    assert_eq!(world.rescue(false).volumes[0].point, "old");
    assert_eq!(world.read("v"), old);
    assert!(!world.read("v@new").contains_key(&changed));
}

#[test]
fn an_interrupted_rescue_keeps_the_volume_blocked_until_the_next_one() {
    let (mut world, snapshot) = with_three_refused_drives();
    let plan = world.plan(false);
    let job = world.confirm(&plan, false).unwrap();
    world.cluster.wait_for(LONG, |cluster| cluster.node(3).serving_store(drive_of(3)).is_some());
    world.cluster.metad.set_leader(false);
    world.cluster.metad.set_leader(true);
    assert_eq!(world.wait(job), v1::JobState::Failed);

    for node in 1..=3 {
        world.cluster.kill(node);
    }
    world.start(&[1, 2, 3]);
    world.cluster.request_open(3, 99, "v");
    world.cluster.run(Span::secs(20));
    assert!(!world.cluster.is_open(99));
    world.cluster.close(3, 99);
    assert_eq!(world.check("RESCUE_UNFINISHED").len(), 1);
    assert_eq!(world.show_volume().state(), v1::VolumeState::Unavailable);

    world.rescue(false);
    assert_eq!(world.read("v"), snapshot);
}

#[test]
fn a_mixed_head_does_not_verify_after_an_interrupted_rescue_has_recovered_its_branch() {
    let (mut world, snapshot) = with_three_refused_drives();
    let plan = world.plan(false);
    let job = world.confirm(&plan, false).unwrap();
    let volume = world.cluster.metad.state.branches()[&world.branch].volume;
    let has_begun_seal =
        |cluster: &Cluster| cluster.metad.state.snapshot_named(volume, "rescue-j1.incomplete").is_some();
    world.cluster.wait_for(LONG, has_begun_seal);
    world.cluster.metad.set_leader(false);
    world.cluster.metad.set_leader(true);
    assert_eq!(world.wait(job), v1::JobState::Failed);

    // The session completes the snapshot, and stores a watermark that covers all of its replicas' writes.
    world.cluster.run(Span::secs(30));
    assert!(world.cluster.metad.is_sealed(world.branch, "rescue-j1.incomplete"));
    for node in 1..=3 {
        world.cluster.power_off(node);
    }
    world.start(&[1, 2, 3]);

    assert_eq!(world.rescue(false).volumes[0].point, "s");
    assert_eq!(world.read("v"), snapshot);
}

/// Lets all drives lose a random part of some seconds of writes and checkpoints. Returns the outcome of the rescue, or
/// `None` if the volume has recovered by itself.
fn lose_random_pages(seed: u64) -> Option<RescueOutcome> {
    let is_host_absent = seed % 2 == 1;
    let nodes = if is_host_absent { 7 } else { 3 };
    let mut world = World::new(nodes, seed);
    world.cluster.metad.set(Setting::DownOut(30_000));
    let mut snapshots = BTreeMap::from([("first", world.snapshot("first"))]);
    world.commit(10);
    world.ignore_flushes();
    for round in 0..world.rng.random_range(0..3) {
        world.commit(10);
        if round == 0 {
            snapshots.insert("second", world.snapshot("second"));
        }
        world.cluster.run(Span::secs(3));
    }
    world.commit(10);
    for node in 1..=3 {
        world.cut_power(node, |medium, rng| medium.power_loss(&mut |below| rng.random_range(0..below)));
    }
    (4..=nodes).for_each(|node| world.cluster.power_off(node));
    world.start(&Vec::from_iter((1..=nodes).filter(|node| !is_host_absent || *node != 2)));

    let plan = world.rescue(seed.is_multiple_of(3));
    let image = world.read("v");
    world.commit(3);
    let volume = plan.volumes.first()?;
    match volume.outcome() {
        RescueOutcome::Snapshot => assert!(image == snapshots[volume.point.as_str()], "{plan:?}"),
        _ => assert!((world.image.len() - image.len()) as u64 * 4096 <= volume.unreadable_bytes, "{plan:?}"),
    }
    Some(volume.outcome())
}

#[test]
fn every_volume_opens_after_random_losses() {
    let outcomes = Vec::from_iter((0..6).filter_map(lose_random_pages));
    assert!(
        outcomes.contains(&RescueOutcome::Snapshot) && outcomes.contains(&RescueOutcome::SurvivingBlocks)
    );
}

#[test]
#[ignore = "takes minutes"]
fn every_volume_opens_after_many_random_losses() {
    for seed in 6..200 {
        println!("seed {seed}");
        println!("{:?}", lose_random_pages(seed));
    }
}
