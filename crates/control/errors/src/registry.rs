//! Every error code, in ascending order. Those below 2000 are in `basic.rs`.
//!
//! An entry consists of the explanation and remedy, the name, the number, the exit code and the title. Scripts and the
//! audit log rely on the numbers, so never change or reuse one. The hundreds group them by topic: for example, 11xx are
//! about nodes and drives, and 14xx about snapshots.

use super::{ErrorCode, Explanation};
use crate::exit;

macro_rules! error_codes {
    ($($(#[doc = $line:literal])+ $name:ident = $number:literal, $exit:ident, $title:literal)+) => {
        impl ErrorCode {
            $($(#[doc = $line])+ pub const $name: ErrorCode = ErrorCode($number);)+
        }

        pub(super) const EXPLANATIONS: &[Explanation] =
            &[$(Explanation { code: concat!("E", $number), title: $title, lines: &[$($line),+] }),+];

        pub(super) fn exit_of(code: ErrorCode) -> Option<u8> {
            match code {
                $(ErrorCode::$name => Some(exit::$exit),)+
                _ => None,
            }
        }
    };
}

mod basic;

impl ErrorCode {
    /// Returns the explanations of all codes, in ascending order.
    pub fn explanations() -> impl Iterator<Item = &'static Explanation> {
        basic::EXPLANATIONS.iter().chain(EXPLANATIONS)
    }

    /// Returns the usual exit code of this error, or [`exit::FAILURE`] for a code of a later release.
    pub fn exit(self) -> u8 {
        basic::exit_of(self).or_else(|| exit_of(self)).unwrap_or(exit::FAILURE)
    }
}

error_codes! {
    /// Over TCP, a metadata server serves only clients with a certificate of the cluster. On a host of the cluster, run
    /// `blockctl` as root without `--endpoint`. For other machines, create a certificate with
    /// `blockctl user create`. See `docs/guides/users.md`.
    CERTIFICATE_REQUIRED = 2100, PERMISSION, "Client certificate required"

    /// The role of the user or token does not include the request, or the request names an object outside its
    /// project. `docs/guides/users.md` lists what each role may do. A host can act only as itself.
    FORBIDDEN = 2101, PERMISSION, "Request is not permitted"

    /// The user was deleted or has a newer certificate, or the host was removed, revoked or replaced. A user
    /// needs `blockctl user create`. A host needs an empty state directory and `blockctl cluster join`.
    CERTIFICATE_REVOKED = 2102, PERMISSION, "Certificate was revoked"

    /// None of the metadata servers that the token lists responded as the leader. The `cause` line has the result for each.
    /// Check that port 7400 is open and that the clock of this host is right. A token also stops working when
    /// the certificate authority is replaced.
    JOIN_UNREACHABLE = 2103, UNREACHABLE, "Cannot reach the cluster to join"

    /// `blockctl host list --metadata` lists the enrolled metadata servers. If the host was reinstalled, remove its old metadata server with
    /// `blockctl cluster remove-server`, and join again. Otherwise, choose another name with `--host-name`.
    METAD_ENROLLED = 2104, CONFLICT, "Metadata server is already enrolled"

    /// `blockctl` looks for the socket of a local metadata server, then at `BLOCKD_ENDPOINT`, and then for a configuration
    /// file. On a host of the cluster, check `systemctl status metad`. Elsewhere, copy the directory that
    /// `blockctl user create` wrote to `~/.config/blockd`.
    NOT_CONFIGURED = 2105, UNREACHABLE, "No cluster found"

    /// Every daemon must learn of the new authority before the old one is retired. Meanwhile the daemons keep
    /// working, but users whose certificates are from the old authority may be locked out: see `blockctl user list`.
    /// A daemon that is down during `blockctl cluster rotate-ca --skip-down` cannot connect afterwards:
    /// run `blockctl cluster join` on it, with a new token.
    ROTATION_WAITING = 2106, STATE, "Rotation is waiting for daemons"

    /// The configuration file must have the keys `endpoints` and `certificates`, and the directory that it names
    /// must hold `client-key.pem`, `client-cert.pem` and `ca-cert.pem`.
    INVALID_CLIENT_CONFIG = 2107, FAILURE, "Invalid configuration file or credential"

    /// Access was removed or reduced, but the named daemons have not been in contact with the leader since.
    /// A daemon that is cut off keeps its connections, and lets old tokens read for up to two hours. Make sure
    /// that these daemons are stopped, or reconnect them. Do not repeat the request.
    REVOCATION_NOT_IN_FORCE = 2108, FAILURE, "Revocation is saved but not yet in force"

    /// The date of the cluster leader is more than an hour ahead of most metadata servers' or most hosts' dates, so a new certificate
    /// could last longer than intended. `blockctl doctor` names the wrong clock. Correct it, and try again.
    LEADER_DATE_AHEAD = 2109, STATE, "Leader's date is too far ahead to issue a certificate"

    /// A host belongs to one cluster, under one name and address. To move it to another address, see
    /// `docs/guides/hosts-and-drives.md#change-ip-addresses`.
    /// To start over, run `blockctl host remove` on another host, and then
    /// `blockctl host reset` on this one.
    HOST_HAS_CLUSTER = 2300, CONFLICT, "Host already belongs to a cluster"

    /// `--address` and `--storage-address` name the host on which the command runs, as the other hosts reach it.
    /// `ip address` lists its addresses. A host name must resolve to one of them here too, and Debian often maps
    /// it to 127.0.1.1 in `/etc/hosts` instead.
    UNUSABLE_ADDRESS = 2301, USAGE, "Address cannot be used on this host"

    /// A host that joins must be able to connect to port 7400 of an active metadata server and, unless it is a witness, to
    /// blockd (port 7420) on the other hosts. Check the firewall and the routes, and run the command again.
    HOSTS_UNREACHABLE = 2302, UNREACHABLE, "Cannot reach the other hosts"

    /// `blockctl host reset` deletes the host's keys and its copy of the metadata, so the cluster must have
    /// removed the host first. If the cluster no longer exists, or is to be given up, add `--abandon`.
    HOST_NOT_REMOVED = 2303, PRECONDITION, "Host has not been removed"

    /// systemd is not running, or lacks `metad.service` and `blockd.service`. With `--no-systemd`, the command
    /// writes the configuration and waits while you start the daemons.
    SERVICES_MISSING = 2304, PRECONDITION, "Services are not installed"

    /// `journalctl -u metad -u blockd` gives the reason. Correct it and run the same command again, which
    /// continues where it stopped.
    SERVICE_FAILED = 2305, FAILURE, "Daemon did not start or stop"

    /// The message gives the reason. A volume can be attached on only one host at a time, and
    /// `blockctl volume show` names that host.
    DEVICE_NOT_OPENED = 2400, STATE, "Cannot open the volume for a kernel device"

    /// `blockctl volume attach --device --list` shows the devices of this host. `blockctl volume show` tells on which
    /// host a volume is attached.
    NOT_MAPPED = 2401, NOT_FOUND, "Volume is not mapped"

    /// The cause gives the reason for each method that was tried. Mapping needs root, and one of the kernel modules
    /// `ublk_drv` and `nbd`, or else `fuse` and `loop`.
    /// See `docs/guides/attach.md#block-devices`.
    DEVICE_NOT_CREATED = 2402, PRECONDITION, "Cannot create the device"

    /// A device is fenced if another guest has used its volume meanwhile, and has failed if it was removed or has
    /// lost its server. Neither recovers, because the data that this host has cached may be out of date. The error
    /// also occurs if the device's name has passed to another volume or snapshot. Unmount the device, unmap it,
    /// and map it again.
    DEVICE_FAILED = 2403, STATE, "Device is fenced or has failed"

    /// The device or one of its partitions is mounted, is open in a process, or is part of another device, such as a
    /// logical volume. The cause names the user. With `--disconnect`, that user gets I/O errors.
    DEVICE_IN_USE = 2404, STATE, "Device is in use"

    /// Before Linux 6.16, a ublk device keeps the size with which it was created. The volume was not changed. Unmap
    /// it, resize it, and map it again. A device that is mapped with `--method nbd` grows online.
    DEVICE_NOT_RESIZED = 2405, PRECONDITION, "Device cannot be resized"

    /// The device is still mapped. Its flush failed, or waits for blockd or for a blocked volume. Check
    /// `blockctl volume attach --device --list` and `blockctl volume show`. `--disconnect` removes the device without a
    /// flush.
    DEVICE_NOT_FLUSHED = 2406, STATE, "Cannot flush the device"

    /// The cause says what `blockd-map` is waiting for, which is usually blockd or a blocked volume. A new mapping is
    /// withdrawn. An unmap or a resize completes by itself as soon as it can.
    DEVICE_TIMEOUT = 2407, FAILURE, "Device did not change in time"

    /// A persistent mapping is an enabled instance of the package's `blockd-map@.service`, with its options in
    /// `/etc/blockd/map`. It is not available for a development cluster or without systemd.
    MAPPING_NOT_SAVED = 2408, PRECONDITION, "Cannot change the persistent mapping"

    /// `volume attach --device` does not change a device that exists, because programs may be using it.
    /// `volume attach --device --list` shows its method and its mode. Unmap it first.
    DEVICE_EXISTS = 2409, CONFLICT, "Device exists with other options"

    /// blockd needs read and write access to the device's `/dev/ublkcN`. Check that its unit has no
    /// `PrivateDevices=` or `DevicePolicy=`, or use another `--method`.
    UBLK_FAILED = 2410, FAILURE, "blockd cannot serve the ublk device"

    /// A guest relies on its disk's serial number and access mode, so `volume attach` does not change them.
    /// Stop the guest, run `blockctl volume detach`, and attach the volume again.
    SOCKET_EXISTS = 2411, CONFLICT, "vhost-user socket exists with other options"

    /// Stop the guest, or remove the disk from it. With `--disconnect`, blockd disconnects the hypervisor, which then
    /// keeps trying to reconnect. The guest continues if you attach the volume again and no other guest has
    /// used it meanwhile.
    SOCKET_IN_USE = 2412, STATE, "vhost-user socket is in use"

    /// The source of `volume import`, or the snapshot of `volume export`, could not be read. The cause has the
    /// message of the kernel, the NBD server or QEMU. Formats other than raw need `qemu-img` and `qemu-nbd`, which
    /// refuse an image that a running guest has open. They run in a sandbox, which needs the package `bubblewrap`
    /// and a host that allows namespaces.
    IMAGE_UNREADABLE = 2420, FAILURE, "Cannot read the image"

    /// The image has a backing file, an external data file or separate VMDK extents. A crafted image can name any
    /// file on this host in that way, and so leak it to the guest. If you trust the image, add
    /// `--allow-backing-files`. If the file is a guest's raw disk that only looks like an image, add
    /// `--source-format raw`.
    IMAGE_HAS_REFERENCES = 2421, PRECONDITION, "Image refers to other files"

    /// `--size` must be at least the size of the source. For a pipe it must be the exact length of the image,
    /// because a shorter input could be a broken transfer.
    IMAGE_SIZE_MISMATCH = 2422, FAILURE, "Image does not match the given size"

    /// `volume export` writes to a new file or to redirected standard output. With `--overwrite`, it also replaces
    /// a regular file, or the contents of a block device that is large enough and not in use.
    UNUSABLE_DESTINATION = 2423, CONFLICT, "Destination of the image cannot be used"

    /// Kubernetes has attached the volume to a host, and detaches it when its pods there have stopped. If that
    /// host is dead, give its Kubernetes node the taint `node.kubernetes.io/out-of-service`. If the Kubernetes cluster no
    /// longer exists, run `blockctl volume detach --kubernetes`.
    PUBLISHED = 2500, STATE, "Volume is published"

    /// A Kubernetes host tried to open a volume that is not attached to it, typically after the host was
    /// given up and has come back. `blockctl volume show` names the host that has the volume.
    NOT_PUBLISHED = 2501, STATE, "Volume is not published to the host"

    /// The host has mapped the volume again, or the volume was rolled back or has lost unflushed writes. The
    /// old device may have outdated data in its cache, so it cannot continue. Delete the pod.
    CLAIM_LOST = 2502, STATE, "Device has lost its claim on the volume"

    /// A Kubernetes node is not ready, but its host is still in contact with blockd, or the cluster leader is
    /// too new to know. Its pods may be working, so they keep their volumes. To move them anyway, give the Kubernetes node the
    /// taint `node.kubernetes.io/out-of-service`.
    HOST_ALIVE = 2509, STATE, "Host may still be running"

    /// A storage host mounts the volume of a share, so a client must not have chosen its contents. A share starts as
    /// an empty volume, or as a clone of another share. An administrator of the cluster can share any other volume with
    /// ext4 by adding `--existing` to `blockctl share create`. If a share has got such contents, for example from a snapshot
    /// that is older than the share, that administrator confirms them with `blockctl share start NAME --trust`.
    CANNOT_BE_SHARE = 2520, STATE, "Volume cannot become a share"

    /// The volume of a share is in use for as long as the share is served. Unmount it on its clients, and run
    /// `blockctl share stop NAME`. You can then restore, rename, archive or delete the volume.
    SHARE_IN_USE = 2521, STATE, "Share is in use"

    /// Only the server of a share opens its volume for writing. Mount the share instead, or attach a clone of it.
    VOLUME_IS_SHARE = 2522, STATE, "Volume is a share"

    /// A floating address is an IPv4 address that no other share or machine has. It needs at least one network that may
    /// connect, such as 10.0.0.0/24.
    INVALID_FLOATING_ADDRESS = 2523, USAGE, "Invalid floating address"

    /// Shares need the package `blockd-share` on at least one storage host, and on two for failover.
    /// `blockctl share list` shows the hosts that have it, and their problems.
    NO_SHARE_SERVER = 2524, PRECONDITION, "No host can serve shares"

    /// A metadata server serves the dashboard once it belongs to a cluster, unless its `metad.toml` has `web_address = "off"`
    /// or another program uses the port. `blockctl host list --versions` shows metadata servers that are too old to have one.
    NO_DASHBOARD = 2602, PRECONDITION, "Dashboard is not available"

    /// The HTTP API and the metrics pages need the header `Authorization: Bearer TOKEN`. Create a token with
    /// `blockctl token create`. A dashboard session also ends after a day, and when its metadata server restarts.
    INVALID_API_TOKEN = 2610, PERMISSION, "Token is missing or invalid"

    /// The token's role does not include this route. `blockctl token list` shows the role of each token, and
    /// `docs/guides/users.md` what each role may do.
    API_TOKEN_FORBIDDEN = 2611, PERMISSION, "Token lacks the permission"

    /// A change that is authenticated by the dashboard's cookie must come from the dashboard's own page. Programs
    /// must send a token in the `Authorization` header instead.
    CROSS_ORIGIN = 2612, PERMISSION, "Request from another origin"

    /// The path, the query or the JSON body of an HTTP request is invalid, has an unknown field or is too large.
    /// The cause names the problem. A body needs the header `Content-Type: application/json`.
    MALFORMED_REQUEST = 2613, USAGE, "Malformed HTTP request"

    /// The HTTP API has no such path, or the path does not support the method. `/api/v1/openapi.json` lists the
    /// routes.
    UNKNOWN_ROUTE = 2614, NOT_FOUND, "Unknown HTTP route"

    /// One metadata server serves at most 128 event streams, and each open dashboard uses one. Close some, or use another
    /// metadata server. A project's members do not count, and can have 64 streams together.
    TOO_MANY_STREAMS = 2615, FULL, "Too many event streams"

    /// A spare metadata server has no copy of the tokens. Without a leader, it accepts only those that it has seen before.
    /// Use the dashboard of an active metadata server, or restore the quorum.
    API_TOKEN_UNCHECKED = 2616, UNREACHABLE, "Token cannot be checked"

    /// `blockctl doctor --bundle` writes only to a new file. Choose another name, or delete the old bundle.
    BUNDLE_EXISTS = 2640, CONFLICT, "Support bundle already exists"

    /// The message lists the properties that the object can have. Quotas belong to projects, and `max_volume_size`
    /// and `max_snapshots` to projects and classes. `docs/reference/properties.md` describes them all.
    UNKNOWN_PROPERTY = 2700, USAGE, "Unknown property"

    /// The message gives the expected syntax. `none` lifts a limit, and `inherit` removes the property, so neither
    /// can be the name of a project or class.
    INVALID_PROPERTY = 2701, USAGE, "Invalid value for a property"

    /// A volume takes its pool, failure domain and zones from its class or project only when it is
    /// created. Change them with `blockctl volume move`.
    /// To encrypt a volume, clone it with `--encrypt` and flatten the clone.
    FIXED_PROPERTY = 2702, USAGE, "Property cannot be changed with volume set"

    /// A project must have no volumes, and a class no volumes or projects, not even in the trash.
    /// The four preset classes cannot be deleted.
    DEFINITION_IN_USE = 2703, STATE, "Project or class is in use"

    /// The volume's class or project sets `max_volume_size`. `blockctl volume show --properties` shows the limit and
    /// its source.
    VOLUME_TOO_LARGE = 2704, FULL, "Volume would be too large"

    /// The sizes of a project's volumes must not add up to more than its `quota`, however little of them is in use.
    /// `blockctl project show` gives both figures. Its snapshots, and the deleted volumes that cannot be erased early, may
    /// hold as much again. The quota also bounds the number of its volumes, and its backups that never expire.
    PROJECT_QUOTA = 2705, FULL, "Project's quota is exceeded"

    /// The project sets `overcommit`. The sizes of all volumes in the pool, including those of other projects,
    /// multiplied by their copies, must not exceed that percentage of the pool's raw capacity.
    OVERCOMMITTED = 2706, FULL, "Pool would be overcommitted"

    /// The volume's class or project sets `max_snapshots`. Its plan counts with the number of snapshots
    /// that it retains in the long run.
    SNAPSHOT_LIMIT = 2707, FULL, "Volume would have too many snapshots"

    /// A cluster can have 1,000 projects and 1,000 classes.
    TOO_MANY_DEFINITIONS = 2708, FULL, "Too many projects or classes"

    /// The drives receive the blocks of an encrypted volume as ciphertext, which does not shrink. Compress the data in
    /// the guest instead. A class or project may have `compression=on`, which then applies to its other volumes.
    COMPRESSION_OF_ENCRYPTED = 2709, PRECONDITION, "Encrypted volume cannot be compressed"

    /// The file for `blockctl apply` is not valid YAML, or has an unknown key or a malformed value. The message begins
    /// with the line. Nothing was changed. `blockctl config export` prints a valid file.
    INVALID_APPLY_FILE = 2720, USAGE, "Invalid configuration file"

    /// `blockctl apply` never shrinks a volume, and cannot change a volume's `encryption`, `chunk_size`,
    /// `write_through` or `fail_when_degraded`. Nothing was changed. Make the file agree with the cluster, or give
    /// the entry another name to create a new object.
    NOT_APPLICABLE = 2721, STATE, "Difference cannot be applied in place"

    /// The file gives a volume another placement, or puts a drive with data into another pool. That copies data,
    /// so `blockctl apply` does it only with `--move`, and the API only with `allow_moves`. Nothing was changed.
    APPLY_MOVES_DATA = 2722, PRECONDITION, "Applying the file would move data"

    /// A cluster has at most 256 named pools. Delete one that is no longer used.
    TOO_MANY_POOLS = 2730, FULL, "Too many pools"

    /// A pool can be deleted only when it has no drives and no volumes, including those in the trash,
    /// and no class or project names it. The pool `default` always exists.
    POOL_IN_USE = 2731, STATE, "Pool is in use"

    /// Only the drives of a pool can be removed from it. `blockctl drive list` shows each drive's pool.
    DRIVE_IN_OTHER_POOL = 2732, STATE, "Drive is in another pool"

    /// All drives are in named pools, so a volume cannot go to the default pool. Create it with
    /// `--set pool=NAME`, or give its class or project a pool.
    POOL_REQUIRED = 2733, PRECONDITION, "Volume needs a pool"

    /// Each copy needs its own host, or its own zone if the failure domain is the zone. Only drives of
    /// the volume's pool and its allowed zones count. Add drives to the pool, or use fewer copies.
    TOO_FEW_DOMAINS = 2734, PRECONDITION, "Too few failure domains in the pool"

    /// Without these drives, a volume that has data on them could not keep all of its copies in its
    /// pool. Add other drives to that pool, or move the volume. To let volumes change pools together
    /// with their drives, use `--keep-data`.
    DRIVES_NEEDED = 2735, PRECONDITION, "Drives are needed by their pool"

    /// The copies that would have to move do not fit into the space for jobs at their destination, beside
    /// the volumes that are already moving there. Nothing was changed. Free space there, or add drives.
    POOL_FULL = 2736, FULL, "Not enough space in the pool"

    /// The failure domain is `host` or `zone`. The media type is `nvme`, `ssd` or `hdd`.
    INVALID_PLACEMENT = 2737, USAGE, "Invalid failure domain or media type"

    /// The volume, its class or its project asks for NVMe drives or SSDs, but its pool would have hard disks. Give
    /// the fast drives a pool of their own, or create the volume with `--set media=none`. Virtual disks often claim
    /// to be hard disks; `blockctl drive set --media` corrects that.
    SLOW_MEDIA = 2742, PRECONDITION, "Volume would be stored on hard disks"

    /// Jobs may fill a drive only to five percent below `full_percent`, so that guests can still write. This job needs
    /// more than is left beside the reservations of other jobs. Free space, add drives, or wait for those jobs. A job never
    /// displaces the trash, so purge that yourself. See `docs/guides/capacity.md`.
    NO_SPACE_FOR_JOB = 2747, FULL, "Not enough space for the job"

    /// A record does not match its hash, records are missing or out of order, or the log does not end at the expected
    /// head. The `cause` line names the first defect. An export also fails in this way once the cluster has newer
    /// records; verify it with the head that `audit export` has printed.
    /// See `docs/guides/users.md#the-audit-log`.
    AUDIT_LOG_DAMAGED = 2760, FAILURE, "Audit log fails verification"

    /// The cluster retains only its newest audit records, so it cannot confirm an older one. Verify an old file
    /// with `--head`, or together with the files that continue it.
    AUDIT_RECORD_EXPIRED = 2761, PRECONDITION, "Audit record is no longer retained"

    /// The cluster wraps the key of each encrypted volume with a key from its key file or from Vault, and could not use
    /// that key. The `cause` line says why. If the cluster has never had an encrypted volume, run
    /// `blockctl key generate`. Otherwise restore the file from a copy, because a new key cannot replace it.
    /// `blockctl key status` checks all metadata servers. See `docs/guides/encryption.md`.
    KEY_UNAVAILABLE = 2800, PRECONDITION, "Wrapping key is unavailable"

    /// A new wrapping key is not used until every metadata server that responds has it, so that it cannot be lost with one
    /// host. Copy the key file to the named hosts. No restart is needed.
    KEY_NOT_ON_ALL_METADS = 2801, PRECONDITION, "Wrapping key is not on all metadata servers"

    /// The file is not from `blockctl key export`, is truncated, or comes from a newer release. Neither the key
    /// file nor a backup of the metadata can be imported.
    INVALID_KEY_EXPORT = 2802, USAGE, "Invalid export of keys"

    /// A data key is needed by its volume, also in the trash, and by all clones that inherit blocks from that
    /// volume. Flatten or delete the clones, and erase the volume. That destroys the key.
    KEY_IN_USE = 2803, STATE, "Key is in use"

    /// A class or project with `encryption=required` admits no unencrypted volume, and a clone of an encrypted
    /// volume is always encrypted. To convert a volume, clone it with `--encrypt`, flatten the clone, and delete
    /// the original.
    ENCRYPTION_REQUIRED = 2804, PRECONDITION, "Volume must be encrypted"

    /// A repository from a recovery kit is read-only, so that a rehearsal cannot disturb the site that saved the kit.
    /// If that site is gone for good, run `blockctl repository set NAME --take-over`.
    REPOSITORY_NOT_TAKEN_OVER = 2805, STATE, "Repository is read-only after a recovery"

    /// The passphrase is wrong, or the file is damaged, is no recovery kit, or comes from a newer release. A forgotten
    /// passphrase cannot be recovered. While the cluster exists, save a new kit with `blockctl kit save FILE`.
    UNUSABLE_KIT = 2806, USAGE, "Recovery kit cannot be opened"

    /// Another client or a daemon changed the same setting, job or publication at the same moment. Nothing was changed.
    /// Repeat the command.
    RECORD_CHANGED = 2810, CONFLICT, "Conflicting change"

    /// The change is malformed or too large. One object, such as a lifecycle rule or a job, has at most 256 KiB, and one
    /// change at most 1 MiB. The `cause` line names the problem. Nothing was changed.
    INVALID_RECORD = 2811, USAGE, "Change cannot be stored"

    /// The volume's contents are absent or belong to a backup daemon, because it is a standby, is cold, or is being
    /// restored. The `cause` line says which, and what to do.
    VOLUME_HELD = 2812, STATE, "Volume is on hold"

    /// `blockctl repository list` shows the cluster's repositories. If there are several, a command needs
    /// `--repository`. Only administrators can read a repository's key. See `docs/guides/backups.md`.
    UNKNOWN_REPOSITORY = 2820, NOT_FOUND, "Unknown backup repository"

    /// The URL is `s3://BUCKET/PREFIX` or an absolute path. A new repository needs an empty directory or prefix. A
    /// directory must be on a file system that every host has mounted at the same path.
    UNUSABLE_REPOSITORY = 2821, NOT_FOUND, "No usable repository at this location"

    /// The key or passphrase is not the one with which the repository was created. On a cluster that still uses the
    /// repository, `blockctl repository show --print-key NAME` prints it. The recovery kit has it too.
    WRONG_REPOSITORY_KEY = 2822, PERMISSION, "Wrong repository key"

    /// The S3 server or the directory is unreachable or full, or refuses the credentials. Jobs wait while it is
    /// unreachable, and fail for the other causes. `blockctl repository set` replaces the credentials.
    REPOSITORY_UNAVAILABLE = 2823, FAILURE, "Cannot access the repository"

    /// A backup is named by its ID, by its volume for the newest one, or by `VOLUME@SNAPSHOT`. It may have expired.
    /// `blockctl backup list --refresh` shows what the repository holds now.
    BACKUP_NOT_FOUND = 2824, NOT_FOUND, "Backup not found"

    /// An object in the repository is missing or fails authentication. `blockctl backup verify` names all affected
    /// backups, and repairs those whose data the volume, a snapshot or another repository still has. Otherwise restore
    /// another backup, or add `--skip-damaged` to restore all that is sound. A backup may also have vanished as a whole.
    BACKUP_DAMAGED = 2825, FAILURE, "Backup is damaged"

    /// A restore creates a new volume that is at least as large as the backup. That volume must not be deleted or
    /// attached before the restore has ended.
    UNUSABLE_RESTORE_TARGET = 2826, STATE, "Cannot restore into this volume"

    /// A standby, a cold volume or a running restore needs the backup, possibly on another cluster. Remove the standby,
    /// recall the volume, or wait for the restore.
    BACKUP_IN_USE = 2827, STATE, "Backup is in use"

    /// Only one cluster at a time adds backups under a volume's name. Another cluster was first, or has promoted its
    /// standby. If this cluster has replaced that one, use `blockctl backup create --take-over`.
    NOT_BACKUP_OWNER = 2828, CONFLICT, "Another cluster owns the volume's backups"

    /// The backup daemon could not read the snapshot or write the volume through its host's NBD socket, or a file
    /// could not be written. Check `blockctl status` and the free space.
    TRANSFER_FAILED = 2829, FAILURE, "Backup or restore cannot transfer data"

    /// A hook is an executable in `/etc/blockd/hooks`, on every host. The file and the directory must belong to root,
    /// and must not be writable by other users.
    UNUSABLE_HOOK = 2830, PRECONDITION, "Hook is missing or unsafe"

    /// A freeze hook, a thaw hook or a restore test's command exited with an error or ran out of time. The `cause` line has
    /// the end of its output. If the thaw has failed, check that the application is not still frozen.
    HOOK_FAILED = 2831, FAILURE, "Hook failed"

    /// The job was cancelled, or the daemons that ran it died again and again. Earlier backups are not affected.
    TASK_INTERRUPTED = 2832, FAILURE, "Backup job was interrupted"

    /// Backups, restores and restore tests are run by `blockd-backup`, which should run on every host. In a development
    /// cluster, `blockctl dev up --backup` starts it.
    NO_BACKUP_DAEMON = 2835, PRECONDITION, "No backup daemon is running"

    /// The name is taken, or the repository cannot be removed because a plan, a standby, a cold volume or a job
    /// needs it.
    REPOSITORY_IN_USE = 2836, STATE, "Repository exists or is in use"

    /// The backup is intact, but the restored volume did not return what was written to it. This points to a fault of
    /// the cluster or of a host's memory. Run `blockctl doctor`, and repeat the job.
    RESTORE_MISMATCH = 2837, FAILURE, "Restored data differs from its backup"

    /// The cluster knows a repository by the ID that it got when it was created. The address leads to a repository with
    /// another ID, or to an outdated or incomplete copy. `blockctl repository set NAME --url URL` corrects the address.
    WRONG_REPOSITORY = 2838, CONFLICT, "Not the expected repository"

    /// `blockctl standby list` shows the standbys. A volume that was promoted is an ordinary volume.
    NOT_A_STANDBY = 2850, NOT_FOUND, "No such standby"

    /// A standby follows backups that another cluster owns. An existing volume can become one only if it is detached,
    /// has no other hold, and is encrypted if its backups are. Its contents have not been changed. See
    /// `docs/guides/disaster-recovery.md`.
    CANNOT_BE_STANDBY = 2851, STATE, "Volume cannot be a standby"

    /// The standby has never completed an update, or the snapshot of its latest one is gone. A volume is never
    /// released with half of an update. Run `blockctl standby sync` once the repository has a backup and is reachable.
    STANDBY_INCOMPLETE = 2852, STATE, "Standby has no complete update"

    /// The hot and the warm tier are two different pools, and the cold tier is a repository. A rule needs a condition,
    /// and one that archives or deletes needs an age. See `docs/guides/lifecycle.md`.
    INVALID_TIER_OR_RULE = 2853, USAGE, "Invalid tier or lifecycle rule"

    /// Set the tier up, or raise its maximum size, with `blockctl tier set`.
    TIER_UNAVAILABLE = 2854, PRECONDITION, "Tier is full or not set up"

    /// A volume goes cold only while it is detached and unpublished, and has no clones, no protected snapshots and no
    /// other hold. Its data is intact.
    CANNOT_GO_COLD = 2855, STATE, "Volume cannot go cold"

    /// Only a volume in the cold tier can be recalled. `blockctl tier list --volumes` shows the tiers.
    NOT_COLD = 2856, STATE, "Volume is not cold"

    /// The repository lacks the pin that describes the volume's cold copy. If the metadata was restored from before a
    /// recall, the volume has its data, and `blockctl volume move --recall --abandon` releases it. Otherwise restore its
    /// backups with `blockctl backup restore`. See `docs/guides/lifecycle.md`.
    COLD_COPY_MISSING = 2857, NOT_FOUND, "Cold copy is missing"

    /// A guest can be restored in place only while its disks are detached and not on hold; `--copy` restores a new guest
    /// instead. A restore never destroys the previous state, so you can repeat it with another point.
    /// See `docs/guides/protection.md`.
    NOT_RECOVERED = 2858, STATE, "Restore has failed"

    /// `blockctl timeline` lists the guests, including deleted ones, and `blockctl timeline GUEST` lists the points of
    /// one. On a new cluster, add the repository first.
    UNKNOWN_GUEST_OR_POINT = 2859, NOT_FOUND, "Guest or point does not exist"

    /// The point belongs to an earlier guest, and a restore in place would overwrite the one that has its id now.
    /// Restore it as a new guest with `--copy`.
    GUEST_ID_REUSED = 2860, CONFLICT, "Another guest has this id"

    /// The stored configuration has settings that reach the host, such as a hook script or a bind mount. Anyone who can
    /// write backups could have put them there. Read each, and repeat the restore with `--allow` or `--omit` for it.
    HOST_SETTINGS_UNCONFIRMED = 2861, STATE, "Settings that reach the host need confirmation"

    /// Proxmox VE has refused the stored configuration, or none of its hosts was available to write it. `--disks-only`
    /// restores the disks without it.
    CONFIGURATION_NOT_RESTORED = 2862, FAILURE, "Configuration was not restored"

    /// Browsing files needs the package `blockd-files` on one storage host. If a host has it, see
    /// `systemctl status blockd-files` there. See `docs/guides/files.md`.
    NO_FILE_DAEMON = 2870, PRECONDITION, "No host can browse files"

    /// The point has no such file. `blockctl file list GUEST POINT /` shows how its paths begin, and
    /// `blockctl file versions GUEST PATH` searches the other points.
    FILE_NOT_FOUND = 2871, NOT_FOUND, "File does not exist at this point"

    /// The file system is damaged, is encrypted inside the guest, or is of a kind that blockd cannot open, such as ZFS.
    /// Try another point. Otherwise make a copy with `blockctl restore GUEST POINT --copy`, and read the file in a guest
    /// that understands the disk.
    FILES_UNREADABLE = 2872, FAILURE, "Files of this point cannot be read"

    /// The host that was reading the files has stopped, the cluster leader has changed, or a read of the point has
    /// failed, for example because the point has expired. What has arrived so far is incomplete. Repeat the request.
    FILE_TRANSFER_BROKEN = 2873, FAILURE, "Reading of files was interrupted"

    /// A cache has at least 1 MiB, or 0 to turn it off. An entry lives for at least a second, read-ahead is at most
    /// 16 MiB, and there are at most 16 Redis servers, each written as `HOST:PORT`.
    /// See `docs/guides/tuning.md#the-read-cache`.
    INVALID_CACHE_SETTINGS = 2880, USAGE, "Invalid cache settings"

    /// Each slice needs at least 256 MiB. Use a lower number with `--slices`. The drive was not changed.
    TOO_MANY_SLICES = 2911, PRECONDITION, "Drive is too small for its slices"

    /// blockd mounts a drive only if all its slices are in their places. Either the path names only a part of the
    /// drive, or the drive was partly overwritten and must be replaced. `blockd salvage` still reads its intact slices.
    SLICE_MISSING = 2912, PRECONDITION, "Slice is missing or misplaced"

    /// A drive can grow only while it is serving, at most 63 times, and up to the largest supported size. The drive
    /// keeps its data. If some of its slices have already grown, running `blockctl drive grow` again adds the rest.
    DRIVE_CANNOT_GROW = 2913, STATE, "Drive cannot grow"

    /// `blockctl bench` fills its scratch volume completely, and must leave space for the guests. Use a smaller `--size`.
    BENCH_NO_SPACE = 2940, FULL, "Too little space for the benchmark"

    /// A request to the scratch volume failed or took over a minute. `blockctl doctor` looks for the cause.
    BENCH_FAILED = 2941, FAILURE, "Benchmark failed"

    /// `blockctl proxmox` runs as root on a Proxmox VE host. The Proxmox cluster must have quorum, which
    /// `pvecm status` shows.
    PROXMOX_UNAVAILABLE = 3010, PRECONDITION, "Proxmox VE cluster is unavailable"

    /// The cause contains the message of the program that failed. Other hosts are reached with SSH as root, as for a
    /// migration. Correct the cause and run the command again: it skips the steps that are complete.
    PROXMOX_COMMAND_FAILED = 3011, FAILURE, "Command failed on a Proxmox VE host"

    /// `blockctl proxmox setup` needs all hosts online, one version of the packages, and an address for each host on
    /// the storage network. It erases only disks that it lists as unused. The cause names the unmet condition.
    PROXMOX_SETUP_REFUSED = 3012, PRECONDITION, "Proxmox VE cluster cannot be set up"

    /// `blockctl proxmox setup` never creates a cluster beside another, because hosts would then see different disks
    /// under one name. If the metadata servers are on other hosts, add one Proxmox VE host with `blockctl cluster join` first. If they are
    /// lost, restore the metadata. If a host was reinstalled, remove its old entry with `blockctl host remove`. To
    /// give up an old cluster and its data, run `blockctl host reset` on its hosts, erase its drives, and remove its
    /// storage with `pvesm remove`.
    PROXMOX_OTHER_CLUSTER = 3013, CONFLICT, "Hosts have traces of another cluster"

    /// `blockctl proxmox adopt` needs an LVM-thin or ZFS storage, a blockd storage that uses the default pool without a
    /// class or a project, and blockd on every host that has that storage. See `docs/guides/proxmox-adoption.md`.
    ADOPTION_UNSUPPORTED = 3020, PRECONDITION, "Storage is not suitable for an adoption"

    /// At some step of the plan, no further disk fits with all its copies. Nothing was changed. The error lists
    /// the changes with which the plan would fit. See `docs/guides/proxmox-adoption.md`.
    ADOPTION_NO_SPACE = 3021, FULL, "Guests do not fit"

    /// A move ended between QEMU's switch to the copy and the update of the VM's configuration. The VM is locked, so that
    /// it cannot start from outdated data, and both volumes are kept. If it runs, `info block` in `qm monitor` shows the
    /// volume that it uses. Otherwise choose the copy, and check its file systems. Put the chosen volume into
    /// `/etc/pve/qemu-server/ID.conf`, run `qm unlock`, and delete the other volume. See
    /// `docs/guides/proxmox-adoption.md`.
    ADOPTION_SWITCH_INTERRUPTED = 3022, STATE, "Move was interrupted while QEMU switched disks"

    /// A moved disk does not have the data of its source. Both volumes are kept, and no further disk moves until you have
    /// deleted one of them. Check the host's memory and drives first. If the guest does not use the copy, delete that with
    /// `pvesm free`. Otherwise only the copy has the guest's writes since the move. Check the guest's data, and then either
    /// remove the source, which is an unused disk, or attach it instead of the copy. See `docs/guides/proxmox-adoption.md`.
    ADOPTION_COPY_DIFFERS = 3023, STATE, "Copy of a disk differs from its source"

    /// The name, the password or the code of the authenticator app is wrong. Each code works once, and needs clocks that
    /// agree within 30 seconds. `blockctl user invite NAME --reset` replaces a lost password or app.
    LOGIN_FAILED = 3120, PERMISSION, "Login failed"

    /// Logins are limited for each user and for each address. Wait for the time that the message gives. Open sessions,
    /// tokens, certificates and `blockctl` on a host are not affected.
    TOO_MANY_LOGINS = 3121, PERMISSION, "Too many login attempts"

    /// A dashboard session may change keys or users, or erase data, only for ten minutes after its login. Log in again.
    FRESH_LOGIN_REQUIRED = 3122, PERMISSION, "Fresh login required"

    /// An invitation works once, and expires after 24 hours. Create another with `blockctl user invite NAME`.
    INVALID_INVITATION = 3123, PERMISSION, "Invalid invitation"

    /// A password needs 12 to 256 characters, and at least five different ones.
    WEAK_PASSWORD = 3124, USAGE, "Password is too weak"

    /// The OpenID Connect provider is unreachable or has refused the request, or its response is not valid. If the cause
    /// names the claim `exp`, compare the clocks.
    /// See `docs/guides/users.md#set-up-single-sign-on`.
    OIDC_FAILED = 3125, PRECONDITION, "Single sign-on failed"

    /// The provider has identified the person, but none of the groups has a role. If the cause lists no group, make the
    /// provider send them. `blockctl dashboard set` shows the claim and the mapping.
    NO_MAPPED_ROLE = 3126, PERMISSION, "No group has a role"

    /// A role, the settings of the provider or the dashboard's certificate cannot be used. The cause says why.
    INVALID_LOGIN_SETTING = 3127, USAGE, "Invalid login setting"

    /// The credential does not suit the user's role or way of logging in. `blockctl user list` shows both.
    WRONG_KIND_OF_USER = 3128, PRECONDITION, "User cannot have this credential"

    /// A reboot needs a host that `blockctl host ok-to-stop` allows to stop. A shutdown needs all volumes to be unused,
    /// and a fire drill or an upgrade needs a healthy cluster. Nothing was changed.
    PROCEDURE_REFUSED = 3150, PRECONDITION, "Hosts cannot be stopped now"

    /// Only one reboot, shutdown, upgrade, restart or fire drill runs at a time, and only one replacement of each
    /// drive. Wait for the other job, or cancel it.
    PROCEDURE_RUNNING = 3151, CONFLICT, "Another procedure is running"

    /// A reboot, a shutdown, an upgrade, a fire drill or a replacement has met an unexpected fault or a time limit.
    /// It stops no further host, and has ended any maintenance that it had started.
    PROCEDURE_STOPPED = 3152, FAILURE, "Procedure has ended early"

    /// An acknowledged write was missing, or the copies of the scratch volume differed. The cause is faulty hardware
    /// or a bug in blockd. The volume is kept as evidence. Check your own volumes with `blockctl volume verify`.
    FIRE_DRILL_FOUND_DAMAGE = 3153, FAILURE, "Fire drill has found wrong data"

    /// From another host, blockd formats only unused devices. `--force` also allows an idle device with foreign data,
    /// but no file, partitioned disk or blockd drive. To overwrite those, run `blockctl drive add` on their host.
    DEVICE_NOT_AVAILABLE = 3154, PRECONDITION, "Device is not available"

    /// E-mail needs a sender and a recipient, and sends a password only over TLS. The URL for ntfy ends with the topic.
    /// Gotify needs the token of an application.
    /// See `docs/guides/monitoring.md#send-alerts`.
    INVALID_ALERT_TARGET = 3180, USAGE, "Invalid alert target"

    /// The server could not be reached, or refused the login, a recipient or the message. If a private authority has
    /// issued its certificate, give that authority with `--ca-file`. Redirects are not followed.
    ALERT_TEST_FAILED = 3181, FAILURE, "Test message was not delivered"
}
