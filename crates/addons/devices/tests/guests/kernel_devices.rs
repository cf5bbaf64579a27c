//! ublk and kernel NBD devices, which need kernel modules. The package runs inside the guest, as a cluster of one node.

use anyhow::{Context, Result, ensure};
use e2e::{Json, eventually, wait_until};
use guests::{Init, Machine, Vm};
use serde_json::Value;

const MEMORY_MIB: u32 = 512;
/// The memory that is left for the page cache and for blockd's buffers in the test of memory reclaim.
const AVAILABLE_MIB: u32 = 96;
const METHODS: [&str; 2] = ["ublk", "nbd"];
/// The limit for a condition in the guest, in seconds.
const TIMEOUT_SECS: u64 = 300;

/// Defines `map` for all scripts. Under emulation, blockd can run out of time to open a volume after it has started.
const PRELUDE: &str = r#"map() {
    for _ in {1..20}; do
        blockctl volume attach --device "$@" 2> /run/error && return
        grep -q E2400 /run/error || break
    done
    cat /run/error >&2; return 1
}"#;

/// A guest with the package. For each method it has a volume of that name, which it mounts on `/mnt/METHOD`.
struct Guest<'a> {
    vm: Vm<'a>,
    package: String,
}

impl Guest<'_> {
    fn sh(&mut self, script: &str) -> Result<String> {
        self.vm.sh(&format!("{PRELUDE}\n{script}"))
    }

    /// Runs a script once for each method, with `$m` set to it.
    fn each(&mut self, script: &str) -> Result<String> {
        self.sh(&format!("for m in {}; do {script}; done", METHODS.join(" ")))
    }

    fn json(&mut self, args: &str) -> Result<Value> {
        Ok(serde_json::from_str(&self.sh(&format!("blockctl --format json {args}"))?)?)
    }

    fn fails(&mut self, script: &str, phrases: &[&str]) -> Result<()> {
        let reply = self.vm.run(script)?;
        let as_expected = reply.status != 0 && phrases.iter().all(|phrase| reply.stderr.contains(phrase));
        ensure!(as_expected, "`{script}` should fail with {phrases:?}, but ended with {reply}");
        Ok(())
    }

    fn wait_for(&mut self, script: &str) -> Result<()> {
        eventually(TIMEOUT_SECS, || self.sh(script).map(drop))
    }

    /// Waits until both devices have completed a hundred more writes, and checks that both jobs still run.
    fn wait_for_writes(&mut self) -> Result<()> {
        let mut writes = || -> Result<Vec<u64>> {
            self.each("systemctl --quiet is-active fio-$m").context("fio has failed")?;
            let counts = self.each(
                "read -a stat < /sys/block/$(basename $(realpath /dev/blockd/$m))/stat; echo ${stat[4]}",
            )?;
            Ok(counts.lines().map(str::parse).collect::<Result<_, _>>()?)
        };
        let before = writes()?;
        wait_until("writes to both devices", TIMEOUT_SECS, || {
            Ok(writes()?.iter().zip(&before).all(|(now, before)| *now > before + 100))
        })
    }

    fn install(&mut self) -> Result<()> {
        let drive = self.vm.disk("drive")?;
        self.sh(&format!("dpkg -i {}", self.package))?;
        self.sh(&format!("blockctl cluster init --address 127.0.0.1; blockctl drive add {drive} --yes"))
            .map(drop)
    }

    fn map_and_mount(&mut self) -> Result<()> {
        self.each("blockctl volume create $m --size 256MiB")?;
        // The default is NBD, because this kernel could not resize a ublk device.
        self.sh("map ublk --method ublk; map nbd")?;
        assert_eq!(
            self.json("volume attach --device --list")?.strings("mappings", "method")?,
            ["nbd", "ublk"]
        );
        self.each("mkfs.ext4 -q /dev/blockd/$m; mkdir /mnt/$m; mount /dev/blockd/$m /mnt/$m")?;
        self.each("cp /usr/bin/blockd-map /mnt/$m/file")?;
        self.fails("blockctl volume detach --device ublk", &["E2404", "mounted on /mnt/ublk"])
    }

    fn write_across_restarts(&mut self) -> Result<()> {
        self.each(
            "systemd-run --unit fio-$m -p KillSignal=SIGINT fio --name=$m --filename=/mnt/$m/fio --size=8m --thread \
             --ioengine=libaio --direct=1 --iodepth=8 --rw=randwrite --bsrange=4k-64k --rate_iops=100 --fsync=50 \
             --time_based --runtime=1h --verify=crc32c --verify_fatal=1 --verify_backlog=32 --verify_state_save=0",
        )?;
        let until_restarted = |unit: &str, action: &str| {
            format!(
                "pid() {{ systemctl show --value -p MainPID {unit}; }}; old=$(pid); {action}; \
                 until [ $(pid) != $old ] && systemctl --quiet is-active {unit}; do sleep 1; done"
            )
        };
        let kill = |unit: &str| until_restarted(unit, "kill -9 $old");
        // The package restarts blockd after `dpkg` has returned, when the cluster gives the host its turn.
        let upgrade = until_restarted("blockd", &format!("dpkg -i {}", self.package));
        let mappers = "systemctl show --value -p MainPID blockd-map@ublk blockd-map@nbd";
        let disruptions = [
            "systemctl restart blockd".to_owned(),
            kill("blockd"),
            format!("{}; {}", kill("blockd-map@ublk"), kill("blockd-map@nbd")),
            // The new mappers must be able to reconnect devices that they have not created.
            kill("blockd"),
            "systemctl restart blockd-map@ublk blockd-map@nbd".to_owned(),
            "blockctl volume resize nbd --size +16MiB --reconnect".to_owned(),
            format!("before=$({mappers}); {upgrade}; [ \"$before\" = \"$({mappers})\" ]"),
        ];
        self.wait_for_writes()?;
        for disruption in disruptions {
            self.sh(&disruption)?;
            self.wait_for_writes().with_context(|| format!("after `{disruption}`"))?;
        }
        self.each("systemctl stop fio-$m")?;
        wait_until("the end of the upgrade's maintenance", TIMEOUT_SECS, || {
            Ok(!self.sh("blockctl host list")?.contains("maintenance"))
        })
    }

    fn resize(&mut self) -> Result<()> {
        let size = self.json("volume show ublk")?.uint("size_bytes")?;
        self.fails("blockctl volume resize ublk --size 1GiB", &["E2405", "6.16"])?;
        assert_eq!(self.json("volume show ublk")?.uint("size_bytes")?, size);
        let grown =
            self.sh("blockctl volume resize nbd --size 1GiB >&2; blockdev --getsize64 /dev/blockd/nbd")?;
        assert_eq!(grown, (1 << 30).to_string());
        self.sh("resize2fs /dev/blockd/nbd; dd if=/dev/blockd/nbd of=/dev/null iflag=direct bs=1M skip=1023")
            .map(drop)
    }

    /// Makes memory reclaim depend on blockd. Emulation is too slow to fill all memory through a volume, so a file in
    /// tmpfs, which cannot be reclaimed, takes most of it.
    fn write_more_than_fits_in_memory(&mut self) -> Result<()> {
        self.sh(&format!(
            "mount -t tmpfs -o size=100% ballast /media; \
             read _ available _ < <(grep MemAvailable /proc/meminfo); \
             fallocate -l $((available / 1024 - {AVAILABLE_MIB}))M /media/ballast"
        ))?;
        self.each(&format!(
            "fio --name=large --filename=/mnt/$m/large --thread --rw=write --bs=1m --size={}m --end_fsync=1 \
             --fadvise_hint=0; rm /mnt/$m/large; sync; fstrim /mnt/$m",
            AVAILABLE_MIB * 5 / 4
        ))?;
        self.sh("umount /media; ! grep -x 'pgsteal_kswapd 0' /proc/vmstat")?;
        self.fails("dmesg | grep -E 'I/O error|Out of memory|WARNING|BUG' >&2", &[])
            .context("the kernel has complained")
    }

    fn unmap_and_check(&mut self) -> Result<()> {
        self.each(
            "device=$(realpath /dev/blockd/$m); umount /mnt/$m; blockctl volume detach --device $m; \
             [ ! -e $device -a ! -L /dev/blockd/$m ] || exit 1; blockctl snapshot create $m@s",
        )?;
        // Each method reads what the other has written.
        self.sh("map ublk@s --method nbd; map nbd --method ublk --read-only")?;
        for name in ["ublk@s", "nbd"] {
            self.fails(
                &format!("dd if=/dev/zero of=/dev/blockd/{name} count=1 conv=fsync"),
                &["not permitted"],
            )?;
            self.sh(&format!(
                "e2fsck -fn /dev/blockd/{name}; mount -r /dev/blockd/{name} /media; \
                 cmp /media/file /usr/bin/blockd-map; umount /media; blockctl volume detach --device {name}"
            ))?;
        }
        Ok(())
    }

    fn partitions(&mut self) -> Result<()> {
        // A DOS partition table with one entry of type 0x83, from sector 2048, for 8192 sectors.
        self.sh(r"blockctl volume create disk --size 8MiB; map disk
              { printf '\0\0\0\0\x83\0\0\0\0\x08\0\0\0\x20\0\0'; head -c 48 /dev/zero; printf '\x55\xaa'; } |
                  dd of=/dev/blockd/disk bs=1 seek=446
              mkfs.ext4 -q -F -L guest -E offset=1048576 /dev/blockd/disk 4M; blockctl volume detach --device disk")?;
        for method in ["ublk", "nbd", "fuse"] {
            self.sh(&format!("map disk --method {method}"))?;
            self.wait_for("test -b /dev/blockd/disk-part1")?;
            self.sh("mount /dev/blockd/disk-part1 /media")?;
            self.fails("blockctl volume detach --device disk", &["E2404", "/media"])?;
            self.sh("umount /media; blockctl volume detach --device disk")?;
        }
        self.sh("map disk; udevadm settle; test -e /dev/disk/by-label/guest; blockctl volume detach --device disk")?;
        self.sh("map disk --no-scan; cmp -n 0 /dev/blockd/disk /dev/null; udevadm settle; \
             test -b /dev/blockd/disk-part1; test ! -e /dev/disk/by-label/guest; blockctl volume detach --device disk")
            .map(drop)
    }

    fn force_unmap(&mut self) -> Result<()> {
        self.each("map $m --method $m; mount /dev/blockd/$m /mnt/$m")?;
        self.sh("systemctl stop blockd.socket blockd.service")?;
        self.each(
            "dd if=/dev/zero of=/mnt/$m/lost bs=1M count=4 oflag=direct & writer=$!; \
             until [ $(ps -o state= $writer) = D ]; do sleep 0.2; done; device=$(realpath /dev/blockd/$m); \
             blockctl volume detach --device $m --disconnect; if wait $writer; then exit 1; fi; umount /mnt/$m; \
             until [ ! -e $device ]; do sleep 0.2; done",
        )?;
        self.sh("udevadm settle; [ ! -L /dev/blockd/ublk -a ! -L /dev/blockd/nbd -a ! -e /dev/ublkc0 ]")?;
        self.sh("systemctl start blockd")?;
        assert!(self.json("volume attach --device --list")?.list("mappings")?.is_empty());
        Ok(())
    }

    fn reboot(&mut self) -> Result<()> {
        self.sh(
            "map ublk --method ublk --persistent; \
             echo '/dev/blockd/ublk /mnt/ublk ext4 _netdev,nofail,x-systemd.device-timeout=10min' >> /etc/fstab; \
             systemctl daemon-reload; systemctl start mnt-ublk.mount; \
             map nbd; mount /dev/blockd/nbd /mnt/nbd",
        )?;
        // Only a shutdown in the right order saves these files, also on the file system that was mounted by hand.
        self.each("echo unflushed > /mnt/$m/last")?;
        self.vm.reboot()?;
        self.wait_for("grep unflushed /mnt/ublk/last")?;
        assert_eq!(self.json("volume attach --device --list")?.strings("mappings", "name")?, ["ublk"]);
        self.sh("map nbd; mount /dev/blockd/nbd /mnt/nbd; grep unflushed /mnt/nbd/last")?;
        self.sh("umount /mnt/ublk; blockctl volume detach --device ublk --persistent")?;
        self.fails("systemctl is-enabled blockd-map@ublk >&2", &["disabled"])
    }
}

#[test]
#[ignore = "boots a guest"]
fn ublk_and_nbd_devices_survive_restarts_and_reboots() -> Result<()> {
    let machine = Machine::new(Init::Systemd)?.memory_mib(MEMORY_MIB).scratch_disk("drive", 3 << 30)?;
    let mut vm = machine.boot(&[])?;
    let mut guest = Guest { package: vm.upload(&hosts::package()?)?, vm };
    type Step<'a> = fn(&mut Guest<'a>) -> Result<()>;
    let steps: [(&str, Step); 9] = [
        ("install", Guest::install),
        ("map and mount", Guest::map_and_mount),
        ("write across restarts", Guest::write_across_restarts),
        ("resize", Guest::resize),
        ("write more than fits in memory", Guest::write_more_than_fits_in_memory),
        ("unmap and check", Guest::unmap_and_check),
        ("partitions", Guest::partitions),
        ("forced unmap", Guest::force_unmap),
        ("reboot", Guest::reboot),
    ];
    for (name, step) in steps {
        eprintln!("{name}");
        step(&mut guest).with_context(|| {
            let journal =
                guest.sh("journalctl --no-pager --output=short-monotonic --lines=80").unwrap_or_default();
            format!("{journal}\nthe step \"{name}\" has failed")
        })?;
    }
    guest.vm.quit()
}

#[test]
#[ignore = "boots a guest"]
fn a_crash_of_blockd_during_the_resize_of_an_nbd_device_hangs_nothing() -> Result<()> {
    let machine = Machine::new(Init::Systemd)?.memory_mib(MEMORY_MIB).scratch_disk("drive", 3 << 30)?;
    let mut vm = machine.boot(&[])?;
    let mut guest = Guest { package: vm.upload(&hosts::package()?)?, vm };
    guest.install()?;
    guest.sh("blockctl volume create nbd --size 256MiB --set iops=100; map nbd")?;
    // With the volume's limit, the kernel waits half a second for this queue.
    guest.sh(
        "systemd-run --unit reader fio --name=reader --filename=/dev/blockd/nbd --ioengine=libaio --direct=1 \
         --iodepth=50 --rw=randread --time_based --runtime=1h --continue_on_error=all",
    )?;
    let kill_during_resize = r#"
        blockd=$(systemctl show --value -p MainPID blockd)
        mapper=$(systemctl show --value -p MainPID blockd-map@nbd)
        until grep -q nbd_genl_reconfigure /proc/$mapper/task/*/stack; do :; done
        kill -9 $blockd
        sleep 5
        grep -q nbd_genl_reconfigure /proc/$mapper/task/*/stack && touch stuck"#;
    // The crash can miss the moment, so the test repeats it until the kernel is stuck.
    wait_until("a crash during a resize", 10 * TIMEOUT_SECS, || {
        guest.wait_for("blockctl volume attach --device --list | grep -w connected")?;
        guest.sh(&format!("rm -f ended; (timeout 60 bash -c '{kill_during_resize}' || :; touch ended) &"))?;
        guest.vm.run("timeout 30 blockctl volume resize nbd --size +16MiB")?;
        guest.wait_for("[ -e ended ]")?;
        Ok(guest.vm.run("[ -e stuck ]")?.status == 0)
    })?;
    guest.wait_for("! grep -q nbd_genl_reconfigure /proc/[0-9]*/task/*/stack")?;
    let size = guest.json("volume show nbd")?.uint("size_bytes")?;
    guest.wait_for(&format!("[ $(blockdev --getsize64 /dev/blockd/nbd) = {size} ]"))?;
    guest.wait_for("dd if=/dev/blockd/nbd of=/dev/null iflag=direct bs=1M skip=256")?;
    guest.wait_for("grep -x 2000 /sys/block/$(basename $(realpath /dev/blockd/nbd))/queue/io_timeout")?;
    guest.wait_for("grep -x 0 /sys/block/$(basename $(realpath /dev/blockd/nbd))/queue/wbt_lat_usec")?;
    guest.wait_for("grep -x 128 /sys/block/$(basename $(realpath /dev/blockd/nbd))/queue/max_sectors_kb")?;
    guest.vm.quit()
}
