//! The codes below 2000: the cluster, nodes, drives, volumes, snapshots and the command line.

use crate::{ErrorCode, Explanation, exit};

error_codes! {
    /// The metadata server that received the request does not belong to a cluster. Create one with
    /// `blockctl cluster init`.
    NO_CLUSTER = 1001, PRECONDITION, "Cluster is not initialized"

    /// `blockctl cluster init` can only run once. To add a metadata server to the cluster, use
    /// `blockctl cluster join`.
    CLUSTER_EXISTS = 1002, CONFLICT, "Cluster already exists"

    /// A token enrolls one host, and expires after an hour by default. A `--storage-only` token cannot enroll
    /// a metadata server. Create another on a host of the cluster with `blockctl host add`.
    INVALID_JOIN_TOKEN = 1003, PERMISSION, "Invalid join token"

    /// `blockctl config get` lists the cluster-wide settings. The settings of a single host are
    /// in its `blockd.toml`.
    UNKNOWN_SETTING = 1004, USAGE, "Unknown setting"

    /// The error message gives the allowed range. Write durations as `500ms`, `20s`, `10m`, `1h` or
    /// `1d`, and switches as `on` or `off`.
    INVALID_SETTING = 1005, USAGE, "Invalid value for a setting"

    /// A name consists of 1 to 128 letters, digits, `-`, `_` and `.`. It must not start with `-` or `.`.
    INVALID_NAME = 1006, USAGE, "Invalid name"

    /// No object has this name or ID. Use the matching `list` command, such as `blockctl volume list`,
    /// to see which objects exist.
    NOT_FOUND = 1007, NOT_FOUND, "Object not found"

    /// Volume and host names must be unique in the cluster, and snapshot names must be unique in their
    /// volume. Choose another name.
    NAME_IN_USE = 1008, CONFLICT, "Name already in use"

    /// The cluster leader changed while it processed the request, so the request may or may not have
    /// taken effect. `blockctl` retries automatically, and the cluster recognizes a retry by its request ID.
    /// If you still see this error, check whether the change took effect, and run the command again if
    /// it did not.
    LEADER_CHANGED = 1009, UNKNOWN_OUTCOME, "Outcome unknown after a leader change"

    /// A drive must raise its warning before writes to it fail. To lower both thresholds, change
    /// `warn_percent` first. To raise both, change `full_percent` first.
    WARN_ABOVE_FULL = 1076, USAGE, "warn_percent would be above full_percent"

    /// Removing it would reduce redundancy. Run `blockctl host drain` or `blockctl drive drain`, wait
    /// for the job to finish, and then remove it. If a dead host or drive holds the last in-sync copies
    /// of a volume, the job cannot finish before `blockctl recovery accept-stale` has given them up.
    HOLDS_REPLICAS = 1101, STATE, "Host or drive still holds copies"

    /// Only a drained drive can be removed. Run `blockctl drive drain DRIVE` first.
    DRIVE_NOT_DRAINED = 1102, STATE, "Drive is not drained"

    /// Guests on this host are using volumes. Stop the guests or migrate them to another host first.
    NODE_HAS_ATTACHMENTS = 1103, STATE, "Host still has attached volumes"

    /// A running host cannot be removed. Stop its blockd, and then remove the host. The command waits up
    /// to 4 seconds for the host to be marked down. If the setting `node_dead` is longer, run it again. If you
    /// cannot stop it, lock it out with `blockctl host revoke`.
    ///
    /// A new blockd process also gets this error until the host's previous one is silent. It retries by itself.
    NODE_RUNNING = 1104, STATE, "Host is still running"

    /// `blockctl drive add PATH --no-format` adopts the drive of another host only if that host is down or has
    /// restarted without the drive. It never adopts a copy that was made before the drive's latest mount.
    DRIVE_ON_OTHER_NODE = 1105, CONFLICT, "Drive belongs to another host"

    /// The drive's mount history lacks the last mount that the cluster recorded. The drive may be missing
    /// acknowledged writes, so its copies are permanently stale. To replace the drive:
    ///
    /// 1. Add another drive with `blockctl drive add PATH`, unless existing drives can take the copies.
    ///    With three hosts and three copies, only a drive on the same host can.
    /// 2. Run `blockctl drive drain DRIVE` and wait for the job to finish.
    /// 3. Run `blockctl drive remove DRIVE`. The host then closes the drive.
    /// 4. To reuse the drive, reformat it with `blockctl drive add PATH --force=REASON`.
    DRIVE_ROLLED_BACK = 1106, STATE, "Drive was restored from an image or copied"

    /// A host ID belongs to the state directory (`state_dir`) that first registered it, and a process
    /// with another state directory tried to use the same ID. Either `blockd.toml` was copied from
    /// another host, or the state directory was replaced.
    ///
    /// If this is a new host, remove `node_id` from `blockd.toml` and join with the token from
    /// `blockctl host add`, under a name of its own. If the host was reinstalled, run
    /// `blockctl host readmit NAME` and start blockd with an empty state directory. It then takes back its
    /// name and its drives.
    NODE_ID_IN_USE = 1107, CONFLICT, "Host ID is already registered"

    /// The host's `blockd.toml` or state directory names a different cluster, or none. A host ID is
    /// only valid in its own cluster. `blockctl host add --register NAME` prints the settings that a new host needs.
    WRONG_CLUSTER = 1108, PRECONDITION, "Host belongs to another cluster"

    /// The daemon does not support the cluster's feature level. The level never falls, so a daemon cannot be
    /// downgraded below it. A daemon that is too new needs the cluster to be upgraded to an intermediate
    /// release first. See `docs/guides/upgrade.md`.
    INCOMPATIBLE_RELEASE = 1109, PRECONDITION, "Daemon is too old or too new for the cluster"

    /// `blockctl drive remove` or `blockctl host remove` removed this drive, and its data now lives on
    /// other drives. To use it again, reformat it with `blockctl drive add PATH --force=REASON`.
    DRIVE_REMOVED = 1110, CONFLICT, "Drive was removed from the cluster"

    /// Two hosts have run with copies of one state directory, so the one that came second stays out of the cluster.
    /// Switch it off, or run `blockctl host reset` on it and add it as a new host. See
    /// `docs/guides/hosts-and-drives.md#after-cloning-a-host`.
    HOST_IS_CLONE = 1130, CONFLICT, "Host is a clone of another"

    /// `blockctl host readmit` hands a host's name and drives over to a reinstalled machine, but another machine is running as that
    /// host. Stop its blockd first, or give the new machine another name.
    READMIT_WHILE_UP = 1168, STATE, "Host to be readmitted is still running"

    /// The request uses a feature of a new release, and the cluster's feature level has not risen yet.
    /// `blockctl host list --versions` shows which daemons or which setting hold it back.
    FEATURE_LEVEL_TOO_LOW = 1169, PRECONDITION, "Feature level is too low"

    /// A volume's size must be a multiple of 512 bytes between 4 KiB and 16 TiB. The error message gives
    /// the nearest valid size.
    INVALID_SIZE = 1201, USAGE, "Invalid volume size"

    /// The chunk size must be a power of two between 16 MiB and 4 GiB. The default of 256 MiB suits
    /// most volumes.
    INVALID_CHUNK_SIZE = 1202, USAGE, "Invalid chunk size"

    /// A guest is using the volume on the host that the message names. Stop the guest or disconnect it
    /// there. `blockctl volume delete VOLUME --force=REASON` deletes the volume anyway and logs the
    /// reason.
    ///
    /// blockd also logs this code when it fails an export because the volume may no longer hold the
    /// data that the guest expects. That happens if another host attached the volume while this host
    /// was stopped or cut off from the network, if the volume was deleted, or if unflushed writes were
    /// given up. The guest then gets I/O errors, even if it reconnects, until it closes the volume or
    /// exits. Make sure that no other guest uses the volume, and restart this guest.
    VOLUME_ATTACHED = 1203, STATE, "Volume is attached"

    /// The volume's copies are still being created, or no host has opened a session for it yet. Wait
    /// with `blockctl volume wait VOLUME --state ready`.
    VOLUME_NOT_READY = 1204, STATE, "Volume is not ready"

    /// Data beyond the new end would be lost. Shrink the guest's file system first. Then use
    /// `blockctl volume resize VOLUME --size SIZE --shrink`, which only succeeds if no data lies beyond
    /// the new end. Add `--discard` to destroy any such data.
    WOULD_SHRINK = 1205, STATE, "Resize would shrink the volume"

    /// Another request changed the volume while this one was being processed. Check
    /// `blockctl volume show VOLUME`, and run the command again.
    VOLUME_CHANGED = 1206, CONFLICT, "Volume was modified concurrently"

    /// Each copy of a chunk needs its own host, and too few hosts have a usable drive. A host does
    /// not count if it is drained or full, or has no drive. Add hosts, or ask for fewer copies.
    ///
    /// Hosts that are down count, and get their copies when they return. But as many hosts must be
    /// up as a write needs: by default two, or one for a volume with up to two copies.
    TOO_FEW_NODES = 1207, PRECONDITION, "Not enough hosts"

    /// A drive failed or was removed after the cluster had chosen it for a copy. Run the command again.
    PLACEMENT_OUTDATED = 1208, FAILURE, "Placement is outdated"

    /// The number of copies must be between 1 and 5.
    INVALID_COPIES = 1209, USAGE, "Invalid number of copies"

    /// `min-in-sync` must be between 1 and the number of copies.
    INVALID_MIN_IN_SYNC = 1210, USAGE, "Invalid minimum of in-sync copies"

    /// `blockctl volume wait --state` accepts `ready`, `healthy`, `attached`, `detached` and `deleted`.
    UNKNOWN_VOLUME_STATE = 1211, USAGE, "Unknown volume state"

    /// The volume did not reach the requested state in time. The `cause` line gives the reason. Any
    /// background work continues, so you can wait again or inspect the volume with
    /// `blockctl volume show VOLUME`.
    VOLUME_TIMEOUT = 1212, STATE, "Timed out waiting for the volume"

    /// The verification, or the resync of a copy that is being repaired, is still running. Run the
    /// command with a longer `--timeout` to get a result.
    VERIFY_TIMEOUT = 1213, UNKNOWN_OUTCOME, "Timed out waiting for verification"

    /// A verification runs in the volume's session, and the cluster opens one for a detached volume. No session
    /// took up the request within 30 seconds. `blockctl status` shows whether hosts are down, and
    /// `blockctl volume show VOLUME` shows what the session is waiting for.
    VERIFY_NOT_STARTED = 1214, FAILURE, "Verification did not start"

    /// The hosts measure a volume in the background, which takes a few seconds for each TiB that a host
    /// holds. At most eight volumes are measured at once, and a measurement restarts when one of the
    /// volume's snapshots is created or deleted. Run the command with a longer `--timeout`.
    MEASURE_TIMEOUT = 1217, FAILURE, "Timed out measuring space usage"

    /// `blockctl recovery accept-loss` only applies when every reachable copy lost power with
    /// unflushed writes, and the volume is waiting for a missing copy that may still have those
    /// writes. This volume is not in that state. `blockctl volume show VOLUME` shows whether it is
    /// waiting for something else.
    NO_LOSS_TO_ACCEPT = 1218, STATE, "No data loss to accept"

    /// A clone reads its unwritten blocks from its parent, so fewer copies of the parent would also
    /// reduce the clone's redundancy. Flatten the clones that the message names, or lower their number
    /// of copies first. A clone in the trash counts until it is purged.
    CLONES_NEED_COPIES = 1252, STATE, "Clones need more copies"

    /// `blockctl recovery accept-stale` only applies to chunks whose in-sync copies are all on drives
    /// that are marked down. `blockctl volume show VOLUME` shows the state of the copies. If a clone
    /// waits for lost data of its parent, run the command on the parent, which the error names.
    NO_REPLICA_LOST = 1260, STATE, "No copies are lost"

    /// A drive with an in-sync copy is marked down, but there are signs that it is running. It may
    /// have the newest data, and may even serve a guest. Wait for it to come up, or repair its host's
    /// network. If it is really lost, power off its host. After a change of the cluster leader, run the
    /// command again a few seconds later.
    REPLICA_MAY_BE_REACHABLE = 1261, STATE, "An in-sync copy may still be reachable"

    /// A chunk has lost all its in-sync copies, and no copy that was in-sync earlier is on a drive
    /// that is up. If the error names a host, start it. Otherwise the chunk's data is gone. Copy the
    /// other chunks with `blockctl recovery salvage`, and then delete the volume.
    NO_STALE_REPLICA = 1262, STATE, "No stale copy to accept"

    /// `blockctl recovery rescue` carries out only the plan that it has shown. Meanwhile a drive or host has failed or
    /// returned, a volume has recovered by itself, or the cluster has elected another leader. Nothing was changed. Run
    /// the command again.
    RESCUE_PLAN_CHANGED = 1263, CONFLICT, "The plan of the rescue has changed"

    /// A rescue is still in progress, or has stopped for the reason in the `cause` line. The volumes that it has not
    /// finished stay blocked, and nothing of them is erased. Remove the cause, and run `blockctl recovery rescue`
    /// again. See `docs/guides/lost-copies.md#rescue-all-volumes`.
    NOT_RESCUED = 1264, STATE, "The rescue has not finished"

    /// `blockctl volume migrate --cancel` withdraws a permission that the target has not used yet.
    /// `blockctl volume show VOLUME` shows such a permission. Once the target has opened the volume,
    /// cancel the migration in the hypervisor instead.
    NO_MIGRATION = 1284, STATE, "No migration is pending"

    /// A volume takes one snapshot at a time, and a request waits up to 5 seconds for the previous one.
    /// Run the command again.
    SNAPSHOT_BUSY = 1401, STATE, "Another snapshot is in progress"

    /// The volume could not complete and flush its in-flight writes within 5 seconds (1 second for a
    /// group). Typically a copy had just failed, or the volume was deleted. No snapshot was created
    /// for any volume in the request, and I/O continues. Check `blockctl volume show VOLUME`, and run
    /// the command again.
    SNAPSHOT_ABORTED = 1402, FAILURE, "Snapshot was aborted"

    /// A group snapshot pauses writes on all of its volumes, so it only starts when each volume is
    /// cleanly detached or has a responsive session. The volumes in the message were not ready within
    /// 10 seconds. Nothing was changed. Check them with `blockctl volume show VOLUME`.
    GROUP_NOT_READY = 1403, FAILURE, "Snapshot group is not ready"

    /// The volume's session is still flushing the snapshot's writes. Within a few seconds the snapshot
    /// is either complete or aborted. Run the command again then.
    SNAPSHOT_NOT_READY = 1404, STATE, "Snapshot is still being created"

    /// Another request renamed the snapshot while this one was being processed. Check
    /// `blockctl snapshot list`, and run the command again.
    SNAPSHOT_CHANGED = 1405, CONFLICT, "Snapshot was renamed concurrently"

    /// Neither the snapshot nor its volume can be deleted before the date in the message, and the
    /// protection can normally only be extended. To lift it, run
    /// `blockctl snapshot protect VOLUME@SNAPSHOT --until none --force=REASON`. The reason is logged.
    SNAPSHOT_PROTECTED = 1406, PERMISSION, "Snapshot is protected"

    /// Deleting the volume would also delete its snapshots. Delete them first, or add
    /// `--with-snapshots`.
    HAS_SNAPSHOTS = 1407, STATE, "Volume has snapshots"

    /// A clone reads all data that it has not overwritten from its parent. Delete or flatten the clones
    /// first. Alternatively, `blockctl volume delete VOLUME --to-trash` keeps the volume in the trash
    /// until its clones are gone.
    ///
    /// A clone in the trash still counts, because it can be restored. A volume that was rolled back to
    /// its own snapshot does not count as a clone.
    HAS_CLONES = 1408, STATE, "Snapshot or volume has clones"

    /// A volume can have at most 10,000 snapshots. Of these, 2,000 can belong to backups, and a rollback is refused
    /// at 100 safety snapshots. `blockctl snapshot list VOLUME` shows their purposes. Delete some of them, which for
    /// safety snapshots needs an administrator.
    TOO_MANY_SNAPSHOTS = 1409, FULL, "Too many snapshots"

    /// A group can contain at most 256 volumes, and each volume only once.
    INVALID_GROUP = 1410, USAGE, "Invalid snapshot group"

    /// A key follows the rules for names (see E1006). A value has at most 255 printable bytes. An
    /// object can have at most 32 labels.
    INVALID_LABEL = 1411, USAGE, "Invalid label"

    /// The volume's history does not have this minute, and blockd never substitutes another one. The minute may be
    /// older than the plan allows, may have given way on a full drive, or may have been missed during an outage.
    /// `blockctl timeline GUEST` lists the minutes that exist. See `docs/guides/protection.md`.
    NO_REWIND_POINT = 1421, NOT_FOUND, "No state of this minute"

    /// The point lacks a disk of the guest, or its disks are from different instants, so a database that spans them
    /// might not recover. If that does not matter, restore each disk by its own name. Proxmox VE takes its own snapshots
    /// one disk at a time: return to those with `qm rollback` or `pct rollback`.
    NOT_CAPTURED_TOGETHER = 1431, PRECONDITION, "Volumes were not captured together"

    /// The cluster's clock was set back and has shown this minute more than once, so the history has several states of
    /// it. The error names each state. Pass the name of one to `blockctl volume clone`, or choose another minute.
    AMBIGUOUS_MINUTE = 1432, PRECONDITION, "Several states of this minute"

    /// A protection that has already ended would protect nothing. Give a later date, or a duration such
    /// as `30d`. If the date is right, check the clocks of the cluster and of this machine.
    PROTECTION_IN_PAST = 1476, USAGE, "Protection date is in the past"

    /// A clone must be at least as large as its source. Omit `--size`, or give a larger size.
    CLONE_TOO_SMALL = 1501, USAGE, "Clone is smaller than its source"

    /// The volume has no parent, so there is nothing to flatten. Either it was never cloned or rolled
    /// back, or it has already been flattened.
    NOT_A_CLONE = 1502, STATE, "Volume is not a clone"

    /// Only a running job can be cancelled. A job also ends when its volume is deleted or rolled back.
    JOB_ENDED = 1503, STATE, "Job has already ended"

    /// Another volume took the name after this one was deleted. Restore it under a new name with
    /// `--as NAME`.
    TRASHED_NAME_IN_USE = 1504, CONFLICT, "Name of the deleted volume is in use"

    /// One deleted volume has a name, such as `v12`, that is also the ID of another. Write `@v12` to
    /// select by ID. The name becomes unambiguous once the volume with that ID is restored or purged.
    AMBIGUOUS_IN_TRASH = 1505, CONFLICT, "Ambiguous volume in the trash"

    /// While a volume is being shrunk, it cannot be attached, grown or snapshotted. A shrink also
    /// cannot start while another job is running on the volume. Use `blockctl job wait` or
    /// `blockctl job cancel`. A plan cannot be run by hand while its previous run is still starting its jobs.
    JOB_RUNNING = 1506, STATE, "A job is running on the volume"

    /// A clone, like a volume that was rolled back, would still read its parent's data beyond the new
    /// end. Run `blockctl volume flatten VOLUME` first.
    CANNOT_SHRINK_CLONE = 1507, STATE, "Cannot shrink a clone"

    /// The quota must cover the manual snapshots plus all snapshots that the volume's plan will
    /// eventually retain. This is checked up front so that a scheduled snapshot does not fail later.
    /// Retain fewer snapshots, raise the quota with `blockctl volume quota VOLUME --snapshots N`, or
    /// exempt the plan with `--manual-only`.
    POLICY_EXCEEDS_QUOTA = 1601, STATE, "Plan exceeds the snapshot quota"

    /// The volume has reached its snapshot quota. Part of the quota is reserved for the snapshots that
    /// its plan will retain. Safety snapshots count only while they are protected. Delete snapshots, or
    /// raise the quota with `blockctl volume quota VOLUME --snapshots N`.
    SNAPSHOT_QUOTA = 1602, FULL, "Snapshot quota exceeded"

    /// `blockctl plan list` shows the plans, and `blockctl plan set` creates one.
    UNKNOWN_PLAN = 1606, NOT_FOUND, "Plan does not exist"

    /// A plan rewinds by at most 48 hours, keeps at most 1,000 snapshots of a guest, and names each repository once.
    /// Each schedule needs a retention. A plan applies to `cluster`, `project:NAME`, `class:NAME` or `guest:NAME`.
    INVALID_PLAN = 1607, USAGE, "Invalid plan"

    /// The new plan keeps less than the old one, and nothing was changed. `blockctl plan set` and the dashboard show
    /// what would be deleted, and ask. A program passes the `confirmation` from `PreviewPlan`.
    PLAN_DELETES_POINTS = 1608, STATE, "Plan would delete existing points"

    /// The metadata was restored from a backup or rebuilt from the drives, and some drives that may
    /// hold newer data of this volume have not reported yet. The volume cannot be attached until they
    /// do. A guest that is already running continues.
    ///
    /// Start the hosts that are down. If a drive will never return, run `blockctl recovery lose-drive DRIVE`,
    /// which gives up any data that only this drive held.
    VOLUME_FROZEN = 1701, STATE, "Volume is frozen"

    /// The volume is a clone, and the cluster does not know its parent either. Adopt the parent with
    /// `blockctl recovery adopt`, and then the clone.
    PARENT_NOT_ADOPTED = 1702, STATE, "Parent must be adopted first"

    /// `recovery rebuild-metadata` compares `--cluster` with the ID that this host's blockd has stored, because no
    /// host could join after a typo. On a host without blockd, check the ID yourself and add `--offline`.
    CLUSTER_ID_UNCONFIRMED = 1784, PRECONDITION, "No host confirms the cluster ID"

    /// Either no member of a cluster responds at the given addresses, or the metadata servers respond but have no
    /// leader. The `cause` line says which, and gives the error for each address. In the first case, start
    /// the metadata servers and check `--endpoint`, `BLOCKD_ENDPOINT` or `--dir`. In the second, check the network
    /// between the metadata servers. I/O on attached volumes continues without a leader.
    NO_LEADER = 1900, UNREACHABLE, "Cannot reach a cluster leader"

    /// Only the leader serves requests. The error includes the leader's address if it is known.
    /// `blockctl` and the client library follow this redirect automatically.
    NOT_LEADER = 1901, UNREACHABLE, "Metadata server is not the leader"

    /// `blockctl cluster init` and `blockctl cluster join` contact each new metadata server before they add it.
    /// Nothing was changed. Start the metadata server, and check its address.
    NEW_METAD_UNREACHABLE = 1903, PRECONDITION, "New metadata server is unreachable"

    /// The metadata server at this address has a different ID or belongs to another cluster. Nothing was changed.
    /// Check `id` in its `metad.toml`. A metadata server whose `state_dir` was used in another cluster needs an
    /// empty one.
    WRONG_METAD = 1904, PRECONDITION, "Unexpected metadata server at the address"

    /// No metadata server in the cluster has this ID. `blockctl status` lists the members.
    NOT_A_MEMBER = 1905, NOT_FOUND, "Metadata server is not a member"

    /// A cluster needs at least one metadata server. Add another with `blockctl cluster join` first.
    LAST_METAD = 1906, PRECONDITION, "Cannot remove the last metadata server"

    /// Another change to the set of metadata servers is in progress, or the request conflicts with the current
    /// members. Check `blockctl status`, and try again later.
    MEMBERSHIP_BUSY = 1907, STATE, "Membership change failed"

    /// The admin socket does not exist, nothing is listening on it, or blockd is shutting down. Check
    /// that blockd is running. If `admin_socket` in `blockd.toml` is not the default, give the path
    /// with `--socket`.
    BLOCKD_UNREACHABLE = 1908, UNREACHABLE, "Cannot reach blockd"

    /// The request was sent but no complete response arrived, so it may or may not have taken effect.
    /// Check whether it did, and run the command again if it did not.
    TIMEOUT = 1909, UNKNOWN_OUTCOME, "Request timed out"

    /// The request is malformed, or `blockctl` and the cluster have different versions. Use the `blockctl`
    /// that belongs to the cluster's release.
    UNSUPPORTED_REQUEST = 1910, FAILURE, "The cluster did not understand the request"

    /// The message comes from blockd. Its log has more detail.
    BLOCKD_REFUSED = 1911, FAILURE, "blockd refused the request"

    /// The admin socket (mode 0600) is only accessible to the user that runs blockd, so run the command
    /// as that user or as root. If the message names a drive instead, give blockd's user access to that
    /// device.
    PERMISSION_DENIED = 1912, PERMISSION, "Permission denied"

    /// Each metadata server needs a unique ID of 1 or higher, and a `HOST:PORT` address at which the other metadata servers
    /// can reach it. Nothing was changed.
    INVALID_MEMBER = 1913, USAGE, "Invalid metadata server ID or address"

    /// So many metadata servers are down that the rest would have no majority without this one, and the removal
    /// could not be undone. Start the metadata servers that are down, or first remove one that is permanently
    /// gone with `blockctl cluster remove-server ID`.
    WOULD_LOSE_QUORUM = 1914, PRECONDITION, "Removal would lose the quorum"

    /// A restore or recovery needs a metadata server with an empty `state_dir`. Use another metadata server, or, if you no
    /// longer need this one's state, stop it and move its `state_dir` away.
    METAD_HAS_CLUSTER = 1915, PRECONDITION, "Metadata server already belongs to a cluster"

    /// The data that was sent is not a backup, is damaged, or was written by a newer metadata server. Use
    /// another backup, or run the version that wrote this one.
    METADATA_NOT_RESTORED = 1916, PRECONDITION, "Cannot restore the backup"

    /// A drive has stored a change that the metadata lacks, so the state directories of the active metadata servers were rolled
    /// back, for example with a ZFS snapshot or a disk image. The cluster refuses all requests to protect the newer
    /// data. Run `blockctl cluster backup FILE --allow-stale`, and restore that file as described in
    /// `docs/guides/metadata-recovery.md`. The restore reads the missing changes from the drives.
    METADATA_OUTDATED = 1917, PRECONDITION, "The metadata is older than the drives"

    /// The command line is invalid. Add `--help` to a command to see its arguments and examples.
    USAGE = 1920, USAGE, "Invalid usage"

    /// A destructive command asks you to type the object's name. Without a terminal, it requires
    /// `--yes`. Use `--dry-run` to see what the command would do.
    /// A change of class or project that would shorten a rewind history needs the volume's own `rewind` instead.
    NOT_CONFIRMED = 1921, USAGE, "Confirmation required"

    /// `blockctl explain` accepts an error code such as `E1203`, from the first line of an error, or a
    /// health code such as `HOST_DOWN`, from `blockctl status`.
    UNKNOWN_CODE = 1922, NOT_FOUND, "Unknown code"

    /// Job IDs look like `j3`. `blockctl job list` shows them.
    INVALID_JOB_ID = 1923, USAGE, "Invalid job ID"

    /// The command stopped waiting, but the job is still running. `blockctl job show JOB` shows its
    /// progress and anything that blocks it. `blockctl job wait JOB` resumes waiting.
    JOB_TIMEOUT = 1924, STATE, "Timed out waiting for the job"

    /// The file was not written by `blockctl cluster backup`, is truncated, or fails its checksum. Use
    /// another backup.
    INVALID_METADATA_BACKUP = 1925, FAILURE, "Invalid backup file"

    /// A backup of the metadata, an export of keys, a recovery kit and a download never overwrite a file. Choose another path.
    FILE_EXISTS = 1926, CONFLICT, "File already exists"

    /// A file could not be read or written, or another system call failed. The message names the file
    /// and the error.
    OS_ERROR = 1930, FAILURE, "Operating system error"

    /// The command received Ctrl-C or SIGTERM. If it had already requested a change, that change may
    /// still take effect.
    INTERRUPTED = 1931, INTERRUPTED, "Command was interrupted"

    /// `blockctl load` could not connect to the export, or could not read or write its log. Check the
    /// URI and the path of the log.
    LOAD_FAILED = 1940, FAILURE, "Load test could not run"

    /// The file is not a snapshot stream, is truncated or damaged, or has a newer format. The message
    /// names the frame. Nothing was imported. An interrupted export can be completed with
    /// `blockctl snapshot export --resume`.
    INVALID_STREAM = 1941, FAILURE, "Invalid snapshot stream"

    /// Both snapshots must belong to the same volume, and the older one
    /// must be named first. They must be complete, and must not be deleted while the command runs.
    NOT_EXPORTABLE = 1942, CONFLICT, "Snapshots cannot be compared or exported"

    /// The host's NBD socket was unreachable, the host refused the export, or a read or write failed.
    /// Check `--nbd` and the host's log.
    NBD_FAILED = 1943, FAILURE, "NBD request failed"

    /// The volume must have the snapshot that is the base of the stream. It is matched by ID, so its name
    /// may differ. The volume must also be detached, and be unmodified since the last import. Import streams
    /// in order, starting with the full one, and do not write to the target volume.
    STREAM_MISMATCH = 1944, PRECONDITION, "Incremental stream does not match the volume"

    /// After a failed full import, the new volume is deleted, unless the message reports otherwise.
    /// After a failed incremental import, the volume may hold part of the stream, but its snapshots are
    /// unchanged. Run the same command again to complete it, and do not write to the volume until then.
    IMPORT_FAILED = 1945, FAILURE, "Import failed"

    /// No drive could be read, a running blockd holds the drives, they contain no such volume, or the
    /// image file already exists. `blockd salvage` prints the reason above this error. The drives were
    /// not modified.
    SALVAGE_FAILED = 1946, FAILURE, "Salvage failed"

    /// A file or process of the development cluster could not be accessed. The message names it and
    /// gives the error.
    DEV_OS_ERROR = 1950, FAILURE, "Operating system error in the development cluster"

    /// The directory has no `cluster.json`. Create a cluster with `blockctl --dir DIR dev up`.
    DEV_NO_CLUSTER = 1951, NOT_FOUND, "No development cluster in the directory"

    /// A development cluster needs its own directory, so that `blockctl dev down --wipe` cannot delete
    /// other files. Choose a new or empty `--dir`.
    DEV_NOT_EMPTY = 1952, CONFLICT, "Directory is not empty"

    /// Linux limits the path of a Unix socket to 107 bytes. Use a shorter `--dir`.
    DEV_PATH_TOO_LONG = 1953, USAGE, "Socket path is too long"

    /// The drives are sparse files, but formatting writes each drive's journal in full. A journal takes
    /// 1/64 of the drive, at least 4 MiB and at most 128 MiB. Free some space, or lower
    /// `--hosts` or `--drive-size`.
    DEV_NO_SPACE = 1954, FULL, "Not enough free space for the development cluster"

    /// The number of hosts and the drive size are fixed when the cluster is created. Omit `--hosts` and
    /// `--drive-size` to restart it, or delete it with `blockctl dev down --wipe`.
    DEV_SIZE_MISMATCH = 1955, CONFLICT, "Development cluster has a different size"

    /// `blockctl` looks for `blockd` and `metad` in its own directory.
    /// Build them with `cargo build -p blockd -p metad -p blockctl`.
    DEV_MISSING_PROGRAM = 1956, PRECONDITION, "Program not found"

    /// The hosts of a development cluster are named `n1`, `n2` and so on, and its metadata servers `m1` to `m3`.
    /// You can also use `metad-leader` and `all`.
    DEV_UNKNOWN_DAEMON = 1957, NOT_FOUND, "Unknown process"

    /// The error shows the last lines of the daemon's log, which usually give the reason.
    DEV_EXITED = 1958, FAILURE, "Daemon exited during startup"

    /// The daemon started but was not serving requests within the timeout. Check its log.
    DEV_NOT_READY = 1959, FAILURE, "Daemon did not become ready"

    /// The process was still running after the signal. If it survives SIGKILL, it is blocked in a
    /// system call, which `/proc/PID/stack` shows.
    DEV_STILL_RUNNING = 1960, FAILURE, "Process did not exit"

    /// `metad-leader` cannot be resolved, because an election is in progress or a majority of the
    /// metadata servers is down. Run `blockctl dev start all`.
    DEV_NO_LEADER = 1961, UNREACHABLE, "Development cluster has no leader"

    /// `blockd format` failed. The message includes its output.
    DEV_FORMAT_FAILED = 1962, FAILURE, "Cannot format a development drive"

    /// A file in the cluster's directory was edited or only partly written. If you do not need the
    /// cluster, stop its processes and delete the directory.
    DEV_DAMAGED = 1963, FAILURE, "Development cluster file is damaged"

    /// Another `blockctl dev up` is still creating the cluster, has failed and kept its logs, or was
    /// killed with SIGKILL. `blockctl dev down --wipe` stops the remaining processes and deletes the
    /// cluster.
    DEV_INCOMPLETE = 1964, STATE, "Development cluster is incomplete"

    /// A local cluster needs Linux 6.1 or newer, permission to use io_uring, a directory that supports
    /// `O_DIRECT`, and enough space and memory. The message names what is missing. Docker and Podman
    /// block io_uring unless the container is started with `--security-opt seccomp=unconfined`.
    DEV_UNSUITABLE = 1965, PRECONDITION, "Machine cannot run a local cluster"

    /// A step of `blockctl demo` did not have the expected result. The demo has stopped its cluster and
    /// kept the logs in the directory that the message names. Include them when you report the failure.
    DEMO_FAILED = 1966, FAILURE, "The demo failed"

    /// This blockd already has the drive open, or something else holds it, such as another blockd, a
    /// mounted file system or LVM. Release it, or choose another device. To make this host close one of
    /// its drives, run `blockctl drive remove DRIVE`.
    DRIVE_IN_USE = 1970, CONFLICT, "Drive is in use"

    /// The device contains a file system, a RAID member or a blockd drive. Nothing was changed. To
    /// erase it, run `blockctl drive add PATH --force=REASON`. For the added space of an enlarged device, give the same
    /// option to `blockctl drive grow`.
    DRIVE_NOT_EMPTY = 1971, PRECONDITION, "Drive is not empty"

    /// The device is too small, is neither a block device nor a regular file, belongs to another host
    /// or cluster, or has contents that cannot be trusted. The message gives the reason.
    DRIVE_UNUSABLE = 1972, PRECONDITION, "Drive cannot be used"

    /// Check the kernel log (`dmesg`). blockd retries a drive that has failed up to six times. After that, replace
    /// the drive, or repair the fault and run `blockctl drive add PATH --no-format`.
    DRIVE_IO_ERROR = 1973, FAILURE, "Drive has I/O errors"

    /// The path does not exist on the host. `blockctl drive list --available` shows the devices that can
    /// become drives.
    DRIVE_NOT_FOUND = 1974, NOT_FOUND, "Drive not found"

    /// Electing a leader requires a majority of the metadata servers, and fewer are reachable from this machine.
    /// The `cause` line names both groups. Start the metadata servers that are down, or repair the network. If they
    /// are permanently lost, see `docs/guides/metadata-recovery.md`. I/O on attached volumes continues.
    ///
    /// The exit code is 21 instead of 20 if a metadata server received the request and did not respond.
    NO_QUORUM = 1984, UNREACHABLE, "The metadata servers have lost their quorum"
}
