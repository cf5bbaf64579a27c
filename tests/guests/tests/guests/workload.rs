//! Programs that keep writing and verifying files in the guest's `/mnt`.

use anyhow::{Context, Result, ensure};
use e2e::{Json, wait_until};
use guests::Vm;
use serde_json::Value;

/// Each fio job runs on its own CPU, and so on its own queue. With a fixed block size and no time limit, fio also
/// detects a block that has kept the contents of an earlier loop.
///
/// The shell loop reads files into the page cache and then verifies the cached copy. That fails if a migration misses
/// memory that the device has written.
const START: &str = "
    cd /mnt
    for file in a b; do head -c 2M /dev/urandom > $file; done
    sync
    cksum a b > /run/checksums
    (
        while [ ! -e /run/stop ]; do
            for file in a b; do dd if=$file iflag=nocache count=0 status=none; done
            cksum a b | cmp - /run/checksums && cksum a b | cmp - /run/checksums || break
        done
        touch /run/reader.ended
    ) > /run/reader.log 2>&1 &
    (
        fio --thread --output-format=json --ioengine=libaio --direct=1 --iodepth=16 --rw=randwrite --fsync=64 \\
            --size=4M --loops=1000000 --verify=crc32c --verify_backlog=64 --verify_fatal=1 --exitall_on_error \\
            --name=small --bs=4k --cpus_allowed=0 --name=large --bs=64k --cpus_allowed=1 &
        echo $! > /run/fio.pid
        wait $! || true
        touch /run/fio.ended
    ) > /run/fio.log 2>&1 &";

const CHECK: &str = "
    if [ -e /run/fio.ended ] || [ -e /run/reader.ended ]; then head -n 20 /run/fio.log /run/reader.log; exit 1; fi";

/// The number of writes that count as progress. It is many times what can be in flight.
const PROGRESS_WRITES: u64 = 300;

pub fn start(vm: &mut Vm) -> Result<()> {
    vm.sh(START).map(drop)
}

/// Waits until the guest has written more to `disk`. Fails if a program or the kernel has reported an error.
pub fn wait_for_progress(vm: &mut Vm, disk: &str) -> Result<()> {
    let stat = disk.replace("/dev/", "/sys/block/") + "/stat";
    let mut writes = || -> Result<u64> {
        Ok(vm.sh(&format!("{CHECK}; read -r _ _ _ _ writes _ < {stat}; echo $writes"))?.parse()?)
    };
    let target = writes()? + PROGRESS_WRITES;
    wait_until("the guest's I/O to continue", 180, || Ok(writes()? >= target)).with_context(|| vm.logs())?;
    check_kernel_log(vm)
}

/// Fails if the kernel has logged a problem with a disk or a file system.
pub fn check_kernel_log(vm: &mut Vm) -> Result<()> {
    let log = vm.sh("dmesg")?;
    let problems = ["I/O error", " error, dev ", "EXT4-fs error", "EXT4-fs warning", "is not a head", "BUG:"];
    ensure!(!problems.iter().any(|problem| log.contains(problem)), "the guest's kernel reports:\n{log}");
    Ok(())
}

/// Stops the programs, and fails unless they have verified data without an error.
pub fn stop(vm: &mut Vm) -> Result<()> {
    vm.sh(&format!("{CHECK}; touch /run/stop; kill $(< /run/fio.pid)"))?;
    vm.sh("until [ -e /run/fio.ended ] && [ -e /run/reader.ended ]; do sleep 0.2; done")?;
    assert_eq!(vm.sh("cat /run/reader.log")?, "");
    // The report follows fio's message about the signal.
    let report: Value = serde_json::from_str(&vm.sh("sed -n '/^{/,/^}/p' /run/fio.log | tr -d ' \\n'")?)?;
    assert_eq!(report.list("jobs")?.len(), 2);
    for job in report.list("jobs")? {
        assert!(job.uint("error")? == 0 && job.uint("read/io_bytes")? > 0, "{job}");
    }
    Ok(())
}
