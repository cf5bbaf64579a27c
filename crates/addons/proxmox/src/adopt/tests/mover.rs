//! Runs `adopt-move.pl` with stand-ins for Proxmox VE and blockctl.

use std::process::Command;

const CORRUPT: &str = "printf y | dd of=copy bs=1 seek=2499999 conv=notrunc status=none";

#[track_caller]
fn check(key: &str, state: &str, damage: &str, expected: &[&str], forbidden: &[&str]) {
    let mover = include_str!("../../../scripts/adopt-move.pl");
    let arguments = ["-c", include_str!("mover.sh"), "test", mover, key, state, damage];
    let output = Command::new("sh").args(arguments).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    let text = String::from_utf8_lossy(&output.stdout);
    assert!(expected.iter().all(|part| text.contains(part)), "{text}");
    assert!(!forbidden.iter().any(|part| text.contains(part)), "{text}");
}

#[test]
fn a_running_guest_is_compared_as_it_was_during_the_pause() {
    let switch = "lock create\nblock-job-set-speed\nstop\nblock-job-change\nstop\n\
                  snapshot create copy@blockd_adopt\nblock-job-complete\ncont\nconfigure";
    let expected = ["--bwlimit 900000", "pve.origin=old", switch, "comparison=equal", "snapshot delete"];
    check("scsi0", "running", "true", &expected, &["volume delete"]);
}

#[test]
fn a_difference_keeps_both_volumes() {
    check("scsi0", "running", CORRUPT, &["comparison=different", "byte 2097152"], &["delete", "trash"]);
    check("scsi0", "stopped", CORRUPT, &["comparison=different"], &["delete", "trash", "configure"]);
}

#[test]
fn only_the_copy_of_an_efi_disk_may_be_shorter() {
    check("scsi0", "stopped", "truncate -s 1M copy", &["comparison=different"], &["configure"]);
    check("scsi0", "stopped", "truncate -s 4M copy", &["comparison=equal", "configure"], &[]);
    check("efidisk0", "stopped", "truncate -s 528K copy", &["comparison=equal", "configure"], &[]);
}

#[test]
fn a_comparison_that_cannot_read_has_no_result_and_frees_its_snapshot() {
    check("scsi0", "running", "touch unreadable", &["failures=3", "snapshot delete"], &["comparison="]);
}

#[test]
fn a_failed_copy_bypasses_the_trash() {
    check("scsi0", "stopped", "false", &["volume delete --now"], &["trash", "configure"]);
}

#[test]
fn a_guest_resumes_on_its_source_if_the_snapshot_fails() {
    check(
        "scsi0",
        "running",
        "rm copy",
        &["cont\nunlock", "volume delete --now"],
        &["complete", "configure"],
    );
}

#[test]
fn a_container_uses_its_copy_only_after_its_files_were_found_equal() {
    check("rootfs", "container", "true", &["comparison=equal", "configure"], &["delete"]);
    check("rootfs", "container", CORRUPT, &["comparison=different"], &["delete", "configure"]);
    check(
        "rootfs",
        "container",
        "touch kill-comparison",
        &["was interrupted"],
        &["comparison=", "configure"],
    );
    check("rootfs", "container", "touch unmounted", &["volume delete --now"], &["comparison=", "configure"]);
}

#[test]
fn an_old_qemu_is_refused_before_the_copy() {
    check("scsi0", "old-qemu", "true", &["runs on QEMU 8.1"], &["target="]);
}

#[test]
fn a_guest_is_not_kept_paused_while_the_mirror_lags() {
    check(
        "scsi0",
        "running",
        "touch burst",
        &["stop\ncont\nblock-job-change\nstop", "comparison=equal"],
        &[],
    );
}

#[test]
fn a_killed_move_releases_the_copy_and_the_guest() {
    check(
        "scsi0",
        "running",
        "touch kill-blockdev-mirror",
        &["job-dismiss\nblockdev-del\nnext step"],
        &["cont"],
    );
    let undone = "cont\nblock-job-cancel\njob-dismiss\nblockdev-del\nunlock";
    check("scsi0", "running", "touch kill-stop", &[undone, "unlock\nnext step"], &["complete"]);
    check("scsi0", "running", "touch kill-stop with-parent", &[undone, "next step\ncont"], &["complete"]);
}

#[test]
fn a_killed_move_leaves_a_guest_alone_that_has_switched_or_is_migrating() {
    let changes = ["cont", "cancel", "unlock", "blockdev-del"];
    check("scsi0", "running", "touch kill-block-job-complete", &["switching=yes"], &changes);
    check("scsi0", "running", "touch kill-blockdev-mirror; ln -s migrate vm-lock", &["is locked"], &changes);
}
