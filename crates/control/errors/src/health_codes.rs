//! The health codes that `blockctl status` and `blockctl doctor` report, in alphabetical order.

use crate::Explanation;

/// The command that ends the action of a check if a rescue may be needed. The diagnosis recognizes that advice by it.
pub const RESCUE_COMMAND: &str = "blockctl recovery rescue --dry-run";

macro_rules! health_codes {
    ($($(#[doc = $line:literal])+ $code:ident $title:literal)+) => {
        $($(#[doc = $line])+ pub const $code: &str = stringify!($code);)+

        /// The explanations of all codes, in alphabetical order.
        pub const EXPLANATIONS: &[Explanation] =
            &[$(Explanation { code: $code, title: $title, lines: &[$($line),+] }),+];
    };
}

health_codes! {
    /// The latest message to a target of alerts has failed, so you may not learn of other problems. The leader keeps
    /// trying. `blockctl alert list` shows the reason. Correct the target with `blockctl alert set`, or remove it.
    ALERT_UNDELIVERED "Alerts cannot be delivered"

    /// All reachable copies of these volumes have lost power, and a copy that may have newer writes is down. After
    /// five minutes, or `down_out` if that is shorter, the volumes go on without it and keep every flushed write. They
    /// keep waiting if no current copy is reachable, or if the remaining drives have lost flushed data, now or earlier.
    /// They also wait if one of those drives has failed since its host booted, because their guests may still be running.
    /// Bring the host back then. If it is lost for good, run `blockctl recovery accept-loss --all`.
    AWAITING_ABSENT_HOST "Volumes are waiting for a host after a power failure"

    /// A verification, a restore test or a later backup has found that an object in the repository is missing or corrupt,
    /// or that backups have vanished. `blockctl backup verify` names them all, and repairs those whose data exists
    /// elsewhere. Then back the volumes up again. The warning ends when each of the backups has passed a verification or
    /// has been deleted. `blockctl backup delete --missing` gives up those that have vanished.
    BACKUP_DAMAGED "Backups are damaged"

    /// The latest backup of a volume or of the metadata has failed after all its retries. Earlier backups are not
    /// affected. `blockctl job list` shows all failures. The warning ends with the next successful backup of that
    /// volume to that repository, or when the volume or the repository is removed. A plan's backup also counts as
    /// failed if it cannot be shown to be complete. No older backup then expires.
    BACKUP_FAILED "A backup has failed"

    /// A job cannot reach its repository or its volume. It keeps its progress, and continues by itself however long the
    /// outage lasts. `blockctl job list` shows the cause, and `blockctl job cancel` gives the job up. If the repository
    /// has moved, run `blockctl repository set NAME --url URL`.
    BACKUP_JOB_WAITING "A backup job is waiting for an outage to end"

    /// A plan's backup is late by one interval of its schedule, but by at least ten minutes and at most six hours.
    /// With a backup every 30 minutes, the newest one is therefore an hour old. Either no backup daemon is running, or
    /// the backups fail or are too slow. `blockctl job list` tells which.
    BACKUP_OVERDUE "A scheduled backup is overdue"

    /// The repository comes from a recovery kit, so this cluster makes no backups in it and renews no locks. If the
    /// site that saved the kit is gone for good, run `blockctl repository set NAME --take-over`.
    BACKUP_READ_ONLY "A recovered repository is still read-only"

    /// Jobs of the backup daemons are waiting, and no daemon has worked on any for two minutes, or for twelve if one is
    /// waiting for a retry. Check `systemctl status blockd-backup` on the hosts. A daemon takes work only while its
    /// host's blockd is running. One daemon is enough to resume all jobs.
    BACKUP_TASKS_STALLED "No backup daemon is working"

    /// A plan has backed a guest up, and none does now, because the name, the labels or the class of a disk have
    /// changed. Give the guest a new plan with `blockctl plan set NEW --for guest:GUEST`. If it needs no protection, add
    /// `--rewind none`. Its existing backups do not expire.
    BACKUP_UNCOVERED "A guest is no longer backed up"

    /// A blockd renews its certificate after a third of its lifetime, and this one has been unable to. Once the
    /// certificate has expired, the host can reach neither the cluster nor its peers. The host's log gives the reason,
    /// which is often a full or read-only `state_dir`. A host whose certificate has expired, for example while it was off,
    /// needs a new join token; see `docs/guides/security.md#after-the-certificates-have-expired`.
    ///
    /// This code is also used for metadata servers, users and API tokens. The last two are never renewed
    /// automatically: run `blockctl user create --replace` or `blockctl token create --replace`.
    CERTIFICATE_EXPIRING "A certificate expires soon, or has expired"

    /// The Kubernetes driver finds the cluster through the addresses in its Secret, which it cannot update. Hosts have
    /// been added, removed or moved since, and at most one of those addresses still belongs to a metadata server. Without it, no
    /// claim can be created or attached. Follow `docs/guides/kubernetes.md#replace-the-credential`.
    CLIENT_ADDRESSES_STALE "A client is about to lose the cluster"

    /// A host's clock differs from that of most hosts by more than five seconds. Correct it, for example with NTP.
    /// If the leader's clock is off by more than a minute, plans neither create nor delete snapshots. A leader
    /// that is more than an hour ahead gives way. A host whose date is past the end of the certificates cannot connect.
    CLOCK_SKEW "A host's clock is wrong"

    /// At the growth rate of the last two weeks, the cluster is full within 14 days. Add drives or free space.
    /// `blockctl df` shows the forecast.
    CLUSTER_FILLING_UP "Cluster will be full soon"

    /// Volumes cannot be created yet. Run `blockctl drive add PATH` on each storage host.
    CLUSTER_NO_DRIVES "Cluster has no drives"

    /// If the named host fails, the others lack the space to rebuild its copies, and volumes stay degraded until
    /// it returns. Add drives or free space.
    CLUSTER_NO_REBUILD_SPACE "Too little space to rebuild a host"

    /// The sizes of the volumes, multiplied by their copies, exceed `overcommit_percent` (default 400) of
    /// the drives' capacity. The largest volume is left out while the cluster is less than half full.
    /// Nothing fails yet, but the guests can fill the drives at any time. Add drives, or raise the
    /// setting if you monitor the usage. `overcommit_percent=0` disables the check.
    CLUSTER_OVERCOMMITTED "Volumes are much larger than the drives"

    /// The daemons have run different releases for more than an hour, so an upgrade is probably unfinished.
    /// That is safe, but the new release's features stay off. `blockctl host list --versions` lists the daemons.
    CLUSTER_VERSIONS_MIXED "Daemons run different releases"

    /// After a crash or a power failure, the copies of a chunk differ, and nothing shows which of them has all flushed
    /// writes. At least one drive has lost data. blockd overwrites none of the copies, reads and writes of that chunk
    /// wait, and the volume cannot be opened again. `blockctl recovery rescue --dry-run` shows what can be recovered.
    COPIES_UNDECIDED "Copies differ, and none is known to be complete"

    /// `blockctl volume verify` found a copy that matches its checksums but holds other data than the
    /// newest copy. Guests may read that data. Run `blockctl volume verify VOLUME --repair`, and consider
    /// replacing the drive. The error ends when a verification finds no difference.
    COPY_DIFFERS "A copy differs from the others"

    /// A chunk has been moved or rebuilt, but some of its blocks cannot be read from the new copies. The old copy may have
    /// them, so it is not erased, and a drain of its drive does not end. blockd repairs the blocks as soon as it can read
    /// them there, and erases the old copy when they have been repaired, overwritten or deleted. Start the hosts that are
    /// down. If the drive will never read them again, run `blockctl recovery give-up DRIVE --reason REASON`. See
    /// `docs/guides/lost-copies.md#old-copies-that-are-kept`.
    COPY_KEPT "An old copy is kept for its blocks"

    /// `blockctl recovery rescue` has chosen other copies of some chunks, and keeps those on this drive. They may have
    /// writes that the volumes lack, which `blockctl recovery salvage` can read. Their chunks cannot get a new copy on
    /// the same drive, so a small cluster stores them only once. Check the volumes, and then run
    /// `blockctl recovery give-up DRIVE --reason REASON`. See `docs/guides/lost-copies.md#rescue-all-volumes`.
    COPY_SET_ASIDE "A rescue has set copies aside"

    /// The drive was not shut down cleanly, so it may have lost writes that it had reported as flushed. Its
    /// copies are compared with their peers automatically, which normally takes seconds. Until then they
    /// are read only if no other copy is left. If the warning stays, start the hosts that are down, or
    /// wait for the resync.
    COPY_UNCOMPARED "Copies have not been compared since an unclean shutdown"

    /// The metadata was restored, so its rules, plans and trash may be outdated. Until you resume the cluster,
    /// nothing expires, no lifecycle rule is applied, and no standby is updated. Guests and scheduled backups
    /// continue. `blockctl recovery review` lists what would delete or overwrite data. Correct it, and then run
    /// `blockctl recovery resume`.
    DELETIONS_PAUSED "Automatic deletions wait for a review"

    /// Some blocks are corrupt or unreadable. They are repaired automatically from other copies, and
    /// guests are unaffected as long as one copy is intact. `VOLUME_DAMAGED` reports blocks that
    /// are bad on every copy. If a drive keeps developing bad blocks, run
    /// `blockctl drive replace DRIVE DEVICE`.
    DRIVE_BAD_BLOCKS "Drive has bad blocks"

    /// The host reported the drive as failed, or has not served it for two seconds. Its copies are
    /// rebuilt on other drives after `down_out` at the latest. `blockctl drive list` identifies the
    /// drive, and the host's log and kernel log give the reason.
    DRIVE_DOWN "Drive has failed"

    /// The drive has failed reads or writes, or has returned corrupt data. blockd repairs each block of which another
    /// copy is intact, but the warning stays until you have judged the drive. `blockctl drive scrub DRIVE`
    /// checks all its data. Replace the drive if the counts grow. Otherwise run `blockctl drive clear DRIVE`.
    DRIVE_ERRORS "Drive has had errors"

    /// The device's own SMART assessment predicts a failure. It still works, so replace it now:
    /// `blockctl drive replace DRIVE DEVICE`.
    DRIVE_FAILING "Drive predicts its own failure"

    /// Usage is above `full_percent` (default 95). The remaining space is reserved for resync and
    /// repair. On volumes with a copy on this drive, writes that need new space fail with ENOSPC.
    /// Reads, discards and deletions still work. So do overwrites, unless a snapshot holds the data or it is compressed.
    ///
    /// Add drives, or free space: run `fstrim` in guests, delete snapshots, or delete volumes with
    /// `--now` (a volume in the trash keeps its space). Writes then succeed again without further
    /// action.
    DRIVE_FULL "Drive is full"

    /// The device was enlarged, or the growth of its drive was interrupted. `blockctl drive grow DRIVE` adds the space
    /// while the drive keeps serving. blockd does not do that by itself, because a drive can never shrink again.
    DRIVE_GROWN "Drive does not use all of its device"

    /// A drive uses 70 % of its history memory, or has passed half and is forecast to reach 80 % within 14 days. This
    /// memory indexes the scattered small writes that snapshots and rewind retain. The volume that uses the most bears
    /// the consequences. From 80 % on, its oldest rewind history is dropped. From 87.5 % on, its small writes are padded
    /// to 64 KiB until memory is free again. No snapshot is deleted. Keep less of that volume, or raise the setting
    /// `history_memory`. The limit never exceeds about 1/256 of the drive; beyond that, add drives.
    DRIVE_HISTORY_MEMORY_LOW "Drive is short of memory for snapshots and rewind"

    /// After a crash or a power failure, the drive lacked data that it had reported as flushed. It probably ignores
    /// flushes, and will lose data in the next power failure too. A volume never goes on from such drives alone while
    /// another copy is absent. The warning stays until the drive is removed. Replace it with a drive that has power-loss
    /// protection: `blockctl drive replace DRIVE DEVICE`.
    DRIVE_IGNORES_FLUSHES "Drive has lost flushed data"

    /// The drive is a RAM disk, or a file on a file system such as tmpfs. A reboot erases it, and a power cut erases
    /// all such drives at once. Move its copies to a disk with `blockctl drive replace DRIVE DEVICE`.
    DRIVE_IN_MEMORY "Drive exists only in memory"

    /// The device's count of unrecoverable media errors has risen in the last 24 hours. Affected blocks are
    /// repaired from other copies. If the count keeps rising, run `blockctl drive replace DRIVE DEVICE`.
    DRIVE_MEDIA_ERRORS "Drive has new media errors"

    /// Usage is above `critical_percent` (default 90). At `full_percent`, writes that need new space
    /// start to fail. Free space or add drives now.
    DRIVE_NEARLY_FULL "Drive is nearly full"

    /// The drive's host is running, but has not mounted the drive, or has just lost it. That is normal
    /// for a moment after blockd starts. Otherwise the host's log and its `/healthz` page give the reason.
    DRIVE_NOT_SERVING "Drive is not serving"

    /// The drive had an I/O error or hung, and blockd has mounted it again. Look for the cause in the kernel log, and
    /// replace the drive if it keeps failing: the seventh failure is not retried. The count and the warning end after
    /// a day without a failure, or with `blockctl drive clear DRIVE`.
    DRIVE_RETRIED "Drive has failed and is in use again"

    /// The drive may be missing acknowledged writes. Its copies are no longer read, and are rebuilt
    /// on other drives. Run `blockctl drive replace DRIVE DEVICE`. E1106 lists the steps if you have
    /// no other device.
    DRIVE_ROLLED_BACK "Drive was restored from an image or copied"

    /// These drives have not verified all their data for twice the period in the setting `scrub`, and for at least a
    /// week, so corruption could go unnoticed. A scrub falls behind on a drive that is busy or often restarted.
    /// `blockctl drive scrub DRIVE` runs a faster pass, whose end also ends the warning.
    DRIVE_SCRUB_OVERDUE "Drives have not been scrubbed in time"

    /// The drive takes more than 20 ms per operation, and is ten times slower than drives with a comparable load.
    /// Check its SMART data, the kernel log, and whether other programs use the device. If the device is at fault,
    /// run `blockctl drive replace DRIVE DEVICE`.
    DRIVE_SLOW "Drive is much slower than the others"

    /// A test read has failed or timed out, although the drive still counts as up. The kernel
    /// log of its host usually gives the reason. blockd fails a drive that hangs after `drive_timeout_secs`.
    DRIVE_TEST_FAILED "Drive has failed a test read"

    /// Usage is above `warn_percent` (default 80). Writes are not affected yet. Plan to free space or
    /// add drives.
    DRIVE_USAGE_HIGH "Drive is filling up"

    /// The device has used 90 % or more of its rated write endurance. Drives that were bought together wear out
    /// together, so replace them one at a time before they fail.
    DRIVE_WEARING_OUT "Drive is wearing out"

    /// After a fire drill had crashed a host, an acknowledged write was missing or the copies differed. Other volumes
    /// may be at the same risk. Run `blockctl doctor`, and report the failure. The error ends when you delete the
    /// drill's volume, or when `blockctl job list` no longer shows the drill.
    FIRE_DRILL_FAILED "A fire drill has found wrong data"

    /// The volume went on after a power failure while a host stayed off, and the remaining drives had silently lost
    /// flushed writes. The copy on that host has shown this, and is kept. The message names the affected ranges, each as
    /// an offset and a length in bytes. Check the guest's data, or restore it from a backup. Then run
    /// `blockctl recovery give-up DRIVE --reason REASON`. See `docs/guides/lost-copies.md#flushed-writes-were-lost`.
    FLUSHED_WRITES_LOST "A volume has lost flushed writes"

    /// A plan protects the guest, but some of its disks are outside blockd or in another project, so its snapshots and
    /// backups lack them. Move them to the storage of its other disks. If a disk needs no protection, set `backup=0` on
    /// it in Proxmox VE.
    GUEST_DISKS_UNPROTECTED "Some disks of a guest are not protected"

    /// Every request of a connected guest fails, because the volume may differ from what the guest has seen. Its copies
    /// may have lost unflushed writes, or the volume was used elsewhere, rolled back or deleted. Restart the guest, or stop
    /// it if it has been replaced. The error ends when the guest disconnects.
    GUEST_FENCED "A guest gets only I/O errors"

    /// The backup daemon of every host checks each repository, each hook that a plan names, and each Redis
    /// server of the read cache. Typical causes are a file system that one host has not mounted, a hook that was not
    /// installed on a new host, and a firewall. A failed check is repeated at least once a minute.
    HOST_CHECK_FAILED "A host cannot use a repository, a hook or a Redis server"

    /// A second machine runs with a copy of this host's state directory, and is being refused. The host and its guests
    /// are not affected. Switch the clone off, or run `blockctl host reset` on it. Do not remove or revoke the host,
    /// because that applies to the original. A crashed host that starts in new hardware is refused too. Do not reset
    /// that one; see `docs/guides/hosts-and-drives.md#after-replacing-a-mainboard`.
    HOST_CLONE_REFUSED "A clone of a host is running"

    /// The host was stopped, has sent no heartbeat for `node_dead` (default 2 seconds), or can reach
    /// fewer than half of its peers. After `down_out` (default 10 minutes), its copies are rebuilt on
    /// other hosts that have free capacity.
    HOST_DOWN "Host is down"

    /// The host has gone down several times in a row. Because each failure pauses guest I/O, the host
    /// counts as down until its heartbeats have been steady for a while. That period grows with each
    /// failure, up to one minute, and resets after ten minutes without a failure. Check the host's log,
    /// network and power.
    HOST_FLAPPING "Host is flapping"

    /// `blockctl host maintenance on` was run for the host. However long it is down, its copies are not
    /// rebuilt on other hosts. Run `blockctl host maintenance off HOST` when the work is finished, or if the
    /// host will not return.
    HOST_MAINTENANCE "Host is in maintenance"

    /// blockd keeps a table of the stored data, a block map and the history memory for each drive. The host estimates
    /// that they will take more than three quarters of the host's memory when the drives are full. The kernel may then
    /// kill blockd or a guest. Add memory, lower the setting `block_map` or `history_memory`, or move a drive to
    /// another host.
    HOST_MEMORY_LOW "Host has too little memory for its drives"

    /// blockd waits 10 ms or more for a CPU whenever it has work. That delays every volume with a copy on the host,
    /// and is not held against its drives or links. Move guests away, stop the process that takes the CPUs, or raise a
    /// CPU limit on blockd. If all hosts are equally busy, this is reported only as the cause of another problem.
    HOST_OVERLOADED "A host is short of CPU time"

    /// This is a line from the host's `/healthz` page that no other finding covers, such as a
    /// volume that waits to attach. The host's log has the details.
    HOST_PROBLEM "Host reports a problem"

    /// The leader does not know the state of these hosts, because it was just elected or their blockd
    /// has just exited or started. Within seconds, each host either reports or is marked down.
    HOST_UNREPORTED "Hosts have not reported"

    /// The host counts as up, but has sent no result to `blockctl doctor` within eight seconds. That is normal for a
    /// moment after a restart or an election. Otherwise check the host's log, its load and its network to the metadata servers.
    HOST_UNRESPONSIVE "Host has not examined itself"

    /// A drain, move, flatten, shrink or recovery has made no progress for ten minutes, or a drain has met an obstacle.
    /// The message gives the reason if it is known. The job continues by itself once that is resolved.
    /// `blockctl job cancel JOB` gives it up.
    JOB_STALLED "A job makes no progress"

    /// The named metadata server could not unwrap the keys of encrypted volumes, so they could not be attached if it became
    /// the leader. Copy the key file, and any token or certificate that it names, to that host. No restart is
    /// needed. `blockctl key status` shows the state of each metadata server.
    KEYS_NOT_ON_ALL_HOSTS "A metadata server lacks the wrapping key"

    /// The cluster leader cannot read its key file, or the key service is unreachable, sealed or refuses the token.
    /// Attached volumes keep working, but no encrypted volume can be created or attached. If a blockd restarts,
    /// the guests of its encrypted volumes wait. They continue by themselves once the cause is resolved.
    KEYS_UNAVAILABLE "Keys cannot be unwrapped"

    /// These encrypted volumes were recovered from the drives, which do not hold their keys. They cannot be
    /// attached until you run `blockctl key import` with an export that is newer than the volumes. Without such
    /// an export or a backup of the metadata, their data is lost.
    KEY_MISSING "An encrypted volume lacks its key"

    /// The keys of the backups and of encrypted volumes would be lost with the cluster. Run `blockctl kit save FILE`,
    /// and keep the file and its passphrase at another site.
    KIT_NOT_SAVED "No recovery kit has been saved"

    /// A repository was added or changed, or a new wrapping key is in use. Run `blockctl kit save FILE` again. New
    /// volumes do not outdate a kit.
    KIT_OUTDATED "The recovery kit is outdated"

    /// Messages between two hosts arrive damaged although they pass TCP's checksum. blockd rejects them and connects
    /// again, so guests wait but get no wrong data. If several links are affected, the message begins with the host that
    /// they share. Check its network card, the card's offloads, its memory and its switch port. The warning ends about
    /// two minutes after the last damaged message.
    LINK_CORRUPTING "Packets between two hosts are corrupted"

    /// Two running hosts cannot connect to each other's data port. Check the cables, switches, routes and
    /// firewalls between them.
    LINK_DOWN "Network between two hosts is partitioned"

    /// TCP keeps retransmitting 1 % or more of the packets between two hosts, and guests wait for that. If several links
    /// are affected, the message begins with the host that they share. Check its cable, optic and switch port, and
    /// whether the port is congested. `ip -s link` shows the errors of a host's interfaces.
    /// Loss on the metadata servers' network, between a host and the leader, delays commands and failovers instead.
    LINK_LOSSY "Packet loss between two hosts"

    /// Small packets pass between two hosts but full-size ones are lost, or the hosts have different MTUs.
    /// Connections then work until they carry data. Set the same MTU on all hosts and on every switch between them.
    /// For an MTU of 9000, `ping -M do -s 8972 PEER` tests the path.
    LINK_MTU_MISMATCH "MTU mismatch between two hosts"

    /// Packets or connections pass between two hosts in only one direction. The usual cause is a firewall rule on
    /// the host that cannot be reached, or a missing route on the other.
    LINK_ONE_WAY "One-way partition between two hosts"

    /// Even the shortest round trip between two hosts takes 10 ms, or 50 ms if they are in different zones, and five
    /// times as long as on the fastest other link. Check the route, the negotiated speed and other traffic on the path.
    /// If the hosts are far apart on purpose, put them into different zones.
    /// A link is also slow if it needs over a second for a test of 256 KiB, for example because of a rate limit.
    LINK_SLOW "Slow network between two hosts"

    /// Writes to the metadata server's `state_dir` take at least 400 milliseconds, or do not complete. Check the system disk of
    /// its host, the kernel log, and other programs that write to that disk. The volumes' data is not affected. Such a
    /// metadata server leads only if no majority of the active metadata servers is much faster, and catches up when its disk recovers.
    METADATA_DISK_SLOW "The system disk of a metadata server is slow or hangs"

    /// With fewer than three active metadata servers, losing one leaves the cluster without a leader. Add hosts with
    /// `blockctl cluster join`. With `--witness`, a small machine without drives is enough. If `status`
    /// lists a spare, the leader cannot connect to it, or the setting `auto_voters` is off.
    METADATA_FEW_SERVERS "Too few metadata servers"

    /// The metadata server runs, but large messages between it and another active metadata server are lost or late, in one direction or in both.
    /// Check the MTU, the firewalls and the latency between their addresses. The volumes' data is not affected, but
    /// the metadata servers may not survive the loss of another active metadata server.
    METADATA_NOT_REPLICATING "A metadata server cannot exchange log entries"

    /// The dashboard and the alerts report this when their metadata server cannot reach a leader. Attached volumes keep
    /// working, but nothing can be attached or changed, and a further failure blocks I/O. Start the metadata servers that are
    /// down, or repair the network between them. `blockctl doctor` names them.
    METADATA_NO_QUORUM "The metadata servers have no leader"

    /// The metadata server is missing much of the Raft log. It catches up automatically. Until then, it does not
    /// count as able to take over from the leader.
    METADATA_SERVER_BEHIND "A metadata server is lagging"

    /// Start the metadata server. If it is permanently gone, remove it with `blockctl cluster remove-server`, or its whole
    /// host with `blockctl host remove`. A spare, or the next host to join, then takes its place.
    METADATA_SERVER_DOWN "A metadata server is not responding"

    /// `blockctl doctor` has received no response from any metadata server of a cluster. Start the metadata servers, and check the
    /// addresses, the network and the client certificate.
    METADATA_UNREACHABLE "No metadata server responds"

    /// A plan's snapshot has been due for ten minutes. `blockctl plan list PLAN` gives the
    /// reason. For example, plans skip a guest that has a copy on a full drive, because
    /// overwrites after a snapshot need new space. Once the cause is resolved, the most recent missed
    /// run takes place.
    POLICY_LATE "Scheduled snapshot is overdue"

    /// On this host, every link of corosync uses the same network card as blockd. A rebuild or a busy guest can delay
    /// corosync until the host loses quorum, and Proxmox VE then reboots a host with HA guests. Add a corosync link on
    /// another card; 1 Gbit/s is enough. Only `blockctl doctor` reports this.
    PROXMOX_COROSYNC_LINK "blockd shares corosync's link"

    /// These VMs have VirtIO Block disks on blockd, or SCSI disks that share a controller. While such a guest copies a large
    /// file, its databases' commits wait for up to 160 MiB of that file. If that matters, use SCSI disks with the controller
    /// VirtIO SCSI single; see `docs/guides/proxmox.md#commits-during-large-writes`. Only `blockctl doctor` reports this.
    PROXMOX_DISK_QUEUES "Commits wait behind large writes"

    /// The firewall of Proxmox VE is enabled, and lacks a rule or an address that `blockctl proxmox firewall` adds.
    /// Unless rules of your own admit blockd, a host is cut off when it next reconnects. Only `blockctl doctor`
    /// reports this.
    PROXMOX_FIREWALL "Proxmox VE's firewall lacks blockd's rules"

    /// blockd depends on some internals of Proxmox VE, and checks them after each upgrade of either. They have changed on
    /// these hosts, and the warning names the affected features. Avoid those features, and upgrade blockd before you
    /// upgrade Proxmox VE on other hosts. `/usr/libexec/blockd-pve/check` repeats the check and prints the causes.
    PROXMOX_INCOMPATIBLE "blockd does not fully support this version of Proxmox VE"

    /// The host's LVM reads blockd's devices. A guest's volume group can then appear on the host, and a stalled volume
    /// blocks pvestatd. Run `/usr/libexec/blockd-pve/lvm-filter add` on that host. Only `blockctl doctor` reports this.
    PROXMOX_LVM_FILTER "LVM scans the disks of guests"

    /// `blockctl recovery rescue` was interrupted, or could not read any copy of a part of these volumes. They cannot be
    /// opened until a rescue has finished. Start the hosts that are down, and run the command again. See
    /// `docs/guides/lost-copies.md#rescue-all-volumes`.
    RESCUE_UNFINISHED "A rescue has not finished"

    /// Another version was installed on these hosts, but their daemons still run the previous one. The hosts restart
    /// them in turns, as soon as no volume would block. If they wait, the warning gives the reason. After a failed
    /// restart, or in a cluster that cannot do without a host, run `blockctl cluster upgrade`. If the version does
    /// not support the cluster's feature level, install one that does, because the cluster would refuse the host.
    RESTART_PENDING "An installed version waits for a restart"

    /// A backup could not be restored, or the restore test's command has rejected the restored volume. Assume that the backup
    /// is unusable. The warning ends when a restore test of the volume passes.
    RESTORE_TEST_FAILED "A restore test has failed"

    /// A plan's restore test is late by one interval of its schedule, but by at least ten minutes and at most a day. Either
    /// no backup daemon is running, or the restore tests, which run one at a time, cannot keep up with the schedule.
    RESTORE_TEST_OVERDUE "A scheduled restore test is overdue"

    /// A drive is above `warn_percent`, and holds volumes with the property `rewind`. Their oldest minutes are dropped
    /// once the drive is above `critical_percent`, and all of them if a guest's write needs the space. Clone the
    /// minutes that you still need, and free space or add drives.
    REWIND_AT_RISK "Rewind history may be shortened"

    /// Volumes with the property `rewind` have had no state recorded for ten minutes, so they cannot be rewound to
    /// that time. `blockctl volume show` gives the reason for each volume.
    REWIND_INTERRUPTED "Rewind history is not being recorded"

    /// The share is served, but has the problem that the message names. For example, no other host could take it over,
    /// another machine uses its floating address, or its file system has found damage and no longer accepts writes.
    SHARE_IMPAIRED "A share works only in part"

    /// Less than a tenth of the share's space or of its inodes is free. A file system has one inode for each 16 KiB, and
    /// every file or directory takes one. When either runs out, clients get `ENOSPC`. Growing the share adds both.
    SHARE_NEARLY_FULL "A share is nearly full"

    /// No host has served the share for a minute, or its file system does not mount. Its clients wait, and continue
    /// when it is served again. `blockctl share show NAME` gives the reason, and `journalctl -u blockd-share` on its
    /// host has the details.
    SHARE_UNAVAILABLE "A share is not served"

    /// The volume itself is readable, but these earlier states contain blocks of which no drive has a current,
    /// intact copy. A clone, rollback or backup of them cannot read those blocks. A snapshot cannot be repaired, so
    /// copy what you need and delete it. This is only a warning if blockd took the snapshots for its own purposes.
    SNAPSHOT_DAMAGED "Snapshots have lost data"

    /// The clock was set back after a plan took these snapshots. The plan goes on, but it neither
    /// counts nor deletes them until their date has come. If the clocks are behind now, correct them.
    /// If they were ahead before, delete the snapshots with `blockctl snapshot delete`.
    SNAPSHOT_IN_FUTURE "Scheduled snapshots are dated in the future"

    /// The standby's data is older than its limit, by default 45 minutes, so a failover would lose everything since.
    /// Either the other cluster has stopped making backups, or this one cannot apply them. `blockctl standby list`
    /// shows the lag and any failure. See `docs/guides/disaster-recovery.md`.
    STANDBY_LAGGING "A standby is too far behind"

    /// The file system with the `state_dir` of a blockd or metadata server has less than 2 % and less than 1 GiB
    /// free, or no free inodes. The daemons continue on the space that they have reserved. Once that is used
    /// up, a metadata server exits, and a blockd can neither start nor record a drive failure.
    /// Free space now, but delete nothing inside the state directory.
    STATE_DIR_FULL "System disk is full"

    /// The file system with the `state_dir` of a blockd or metadata server has less than 10 % and less than
    /// 10 GiB free. Free space, but delete nothing inside the state directory.
    STATE_DIR_NEARLY_FULL "System disk is nearly full"

    /// After a loss of metadata, a cold volume was not on hold, and a guest has opened it. That guest does not see the
    /// volume's data, which is still in the repository. Detach the volume, and run
    /// `blockctl volume move --recall VOLUME`. See `docs/guides/lifecycle.md`.
    TIER_CONFLICT "A cold volume has been used"

    /// The volumes of the tier have grown beyond its maximum size, or were created in its pool. Guests are not
    /// affected, but no volume is moved into the tier. Move volumes with `blockctl volume move --tier`, or raise the
    /// maximum with `blockctl tier set`.
    TIER_FULL "A tier exceeds its maximum size"

    /// A drive is above `warn_percent`, and holds volumes that are in the trash. When a guest's write finds the drive
    /// full, these volumes are erased, oldest first. Restore those that you still need, and free space or add drives.
    /// The guest's own project goes before others. Trash beyond a project's quota already goes above `critical_percent`.
    /// With the setting `trash_gives_way=off`, the trash stays and the write fails instead.
    TRASH_AT_RISK "Volumes in the trash may be erased early"

    /// Some chunks have fewer in-sync copies than their volume's `min_in_sync`. Writes to them block,
    /// or fail on volumes created with `--fail-when-degraded`. Reads still work. Start the hosts that
    /// are down. `blockctl volume list` shows the affected volumes.
    VOLUME_BELOW_MIN "Volumes cannot accept writes"

    /// Some blocks are intact in no in-sync copy, so reading them fails. The rest of the volume works.
    /// Start any host that is down, because its copy may have the blocks. Otherwise stop the guest and run
    /// `blockctl restore GUEST POINT`. The error also ends when the blocks are overwritten or discarded, or the
    /// volume is deleted. See `docs/guides/lost-copies.md#if-a-block-is-bad-on-all-copies`.
    VOLUME_DAMAGED "Volume has lost data"

    /// Some chunks have fewer in-sync copies than configured. Guests are unaffected. The cluster
    /// restores redundancy automatically, by resynchronizing stale copies or creating new ones.
    VOLUME_DEGRADED "Volumes have reduced redundancy"

    /// After a restore from an older backup or a recovery from the drives, the drives reported volumes
    /// that the cluster does not know. List them with `blockctl drive list --orphans`. Keep each one with
    /// `blockctl recovery adopt`, or erase it with `blockctl recovery discard`.
    VOLUME_FOUND "Drives hold unknown volumes"

    /// The metadata was restored, and the cluster cannot yet confirm that its record of these volumes is
    /// current. They become available once enough of their drives have reported their contents. Start
    /// the hosts that are down. `blockctl volume show VOLUME` shows which drives are missing.
    VOLUME_FROZEN "Volumes are waiting for drive reports"

    /// Some copies of these volumes are outside their pool or their allowed zones, or share a zone
    /// although the failure domain is the zone. That follows a cancelled move, a change of a host's
    /// zone, `--keep-data` or a metadata restore. The data is intact, and does not move by itself. Run
    /// `blockctl volume move VOLUME`, or add `--pool POOL` if the volume should be elsewhere.
    VOLUME_MISPLACED "Volumes have copies in the wrong pool or zone"

    /// These volumes were created while only one host had drives, so the loss of a drive loses their data.
    /// They get a second and a third copy automatically when other hosts have drives. To keep one copy on
    /// purpose and end the warning, run `blockctl volume set VOLUME copies=1`.
    VOLUME_NOT_REPLICATED "Volumes have no second copy yet"

    /// These volumes have `latency=low`, but their commits wait for a drive that `blockctl drive list` marks as slow.
    /// Balancing moves the copies if the pool has fast drives with free space in enough hosts and zones. Otherwise
    /// add such drives, or set `latency=none`. If `auto_balance` is off, run `blockctl cluster balance`.
    VOLUME_ON_SLOW_DRIVE "Volumes that ask for low latency are on slow drives"

    /// The class or project of these volumes asks for NVMe drives or SSDs, but their pool has hard disks. Move
    /// them to a fast pool, take the hard disks out of theirs, or give them another class. Virtual disks often claim
    /// to be hard disks; `blockctl drive set --media` corrects that.
    VOLUME_ON_SLOW_MEDIA "Volumes that ask for fast media are on hard disks"

    /// Some chunks of these volumes have only one in-sync copy on a running host, and writes
    /// continue on it. If that copy's drive is lost, so are those writes: a stale copy is not
    /// used in its place. Start the hosts that are down. The warning ends when a second copy is
    /// in-sync.
    VOLUME_SINGLE_COPY "Volumes run on a single copy"

    /// The volume's requests of the last minute took more than 20 ms on average. `blockctl doctor VOLUME` reports
    /// this, and shows whether the event loop, the network, a drive or queueing takes the most time.
    VOLUME_SLOW "Volume has a high latency"

    /// A guest has been waiting for a request for at least five seconds. The message names the likely
    /// cause and the hosts involved. The request is not lost, and completes once the cause is resolved.
    VOLUME_STALLED "A guest's I/O is stalled"

    /// Some chunks have no in-sync copy on a running host, so reads and writes to them block. Start
    /// the hosts that are down. If their drives are lost for good, `blockctl recovery accept-stale VOLUME
    /// --dry-run` shows whether outdated copies exist, and what they lack.
    VOLUME_UNAVAILABLE "Data is unavailable"
}
