//! Hardware that is only half broken. Each row of the matrix is a test, in which one part of one host has a fault.
//!
//! - No guest sees an error or wrong data. On the sound hosts, guests and commands work during the fault.
//! - The first line of the status has one of the row's codes, and names the faulty host.
//! - No status and no alert blames a sound host, part or link.
//! - One incident opens, and closes after the repair.

mod blame;
mod faults;
mod hosts;
mod observers;
mod overload;
mod scenario;

use faults::Effect::{
    Ahead, Congested, CorruptsPackets, CutFromLeader, Flapping, Full, Io, LosesLargePackets, Loss,
    ReceivesNothing, SendsNothing, Throttled,
};
use hosts::Part;
use scenario::Role;

const YEAR_MINUTES: i64 = 365 * 24 * 60;

macro_rules! matrix {
    ($($name:ident: $role:ident, $part:ident, $effect:expr, $codes:literal;)*) => {$(
        #[test]
        #[ignore = "takes two minutes or more; needs root and /dev/fuse"]
        fn $name() -> anyhow::Result<()> {
            scenario::in_sandbox(Part::$part, |hosts| scenario::run(hosts, Role::$role, Part::$part, $effect, $codes))
        }
    )*};
}

matrix! {
    drive_writes_slowly: Leader, Drive, Io("write 200ms"), "DRIVE_SLOW";
    drive_reads_slowly: Follower, Drive, Io("read 200ms"), "DRIVE_SLOW";
    drive_flushes_slowly: Standby, Drive, Io("flush 300ms"), "DRIVE_SLOW";
    drive_hangs: Leader, Drive, Io("read,write,flush hang"), "DRIVE_TEST_FAILED DRIVE_DOWN";
    drive_completes_no_flush: Follower, Drive, Io("flush hang"), "DRIVE_DOWN";
    drive_fails_one_write: Follower, Drive, Io("write fail-once"), "DRIVE_ERRORS";
    drive_fails_reads: Follower, Drive, Io("read fail"), "DRIVE_ERRORS DRIVE_TEST_FAILED DRIVE_DOWN";
    drive_flaps: Standby, Drive, Flapping(&Io("write,flush fail")), "DRIVE_DOWN DRIVE_ERRORS";
    drive_corrupts_reads: Leader, Drive, Io("read corrupt"), "DRIVE_ERRORS DRIVE_DOWN";

    system_disk_of_the_leader_hangs: Leader, SystemDisk, Io("write,flush hang"), "METADATA_DISK_SLOW";
    system_disk_of_a_follower_hangs: Follower, SystemDisk, Io("write,flush hang"), "METADATA_DISK_SLOW";
    system_disk_of_a_standby_hangs: Standby, SystemDisk, Io("write,flush hang"), "HOST_PROBLEM";
    system_disk_is_slow: Leader, SystemDisk, Io("flush 800ms"), "METADATA_DISK_SLOW";
    system_disk_fails_writes: Leader, SystemDisk, Io("write,flush fail"), "METADATA_SERVER_DOWN";
    system_disk_of_a_standby_fails_writes: Standby, SystemDisk, Io("write,flush fail"), "HOST_PROBLEM";
    system_disk_is_full: Follower, SystemDisk, Full, "STATE_DIR_FULL";

    storage_port_loses_packets: Standby, StoragePort, Loss(5), "LINK_LOSSY";
    storage_port_is_congested: Follower, StoragePort, Congested, "LINK_SLOW";
    storage_port_is_throttled: Follower, StoragePort, Throttled, "LINK_SLOW";
    storage_port_receives_nothing: Leader, StoragePort, ReceivesNothing, "LINK_ONE_WAY";
    storage_port_sends_nothing: Follower, StoragePort, SendsNothing, "LINK_ONE_WAY";
    storage_port_loses_large_packets: Follower, StoragePort, LosesLargePackets, "LINK_MTU_MISMATCH";
    storage_port_misses_one_host: Follower, StoragePort, CutFromLeader, "LINK_DOWN";
    storage_port_flaps: Follower, StoragePort, Flapping(&Loss(100)), "LINK_DOWN LINK_LOSSY HOST_FLAPPING";
    storage_port_corrupts_packets: Leader, StoragePort, CorruptsPackets, "LINK_CORRUPTING";

    control_port_loses_packets: Leader, ControlPort, Loss(5), "LINK_LOSSY";
    control_port_receives_nothing: Leader, ControlPort, ReceivesNothing, "HOST_DOWN METADATA_SERVER_DOWN";
    control_port_loses_large_packets: Leader, ControlPort, LosesLargePackets, "METADATA_NOT_REPLICATING HOST_DOWN";
    control_port_misses_the_leader: Follower, ControlPort, CutFromLeader, "METADATA_NOT_REPLICATING";

    only_port_loses_packets: Leader, OnlyPort, Loss(5), "LINK_LOSSY";
    only_port_flaps: Leader, OnlyPort, Flapping(&Loss(100)), "HOST_DOWN HOST_FLAPPING";

    clock_of_the_leader_is_ahead: Leader, Clock, Ahead(10), "CLOCK_SKEW";
    clock_of_a_follower_is_behind: Follower, Clock, Ahead(-10), "CLOCK_SKEW";
    clock_is_past_the_end_of_the_certificates: Leader, Clock, Ahead(2 * YEAR_MINUTES), "CLOCK_SKEW";
    clock_flaps: Standby, Clock, Flapping(&Ahead(10)), "CLOCK_SKEW";
}
