//! Qualifies this machine's nfs-ganesha as the server of a share, with the NFS clients of two Linux guests.

use anyhow::{Result, ensure};
use e2e::{Cluster, Host, Json, Run, prerequisites, wait_until};
use guests::{Init, Machine, Vm};
use shares::{Client, Contents, Error, Gate, Server, Settings};
use std::process::Command;
use std::time::Instant;
use tokio::net::TcpListener;
use tokio::runtime::Runtime;
use tokio::sync::watch;

const TIMEOUT_SECS: u64 = 300;
const NETWORK: &str = "modprobe virtio_net; ip address add 10.0.2.15/24 dev eth0; ip link set eth0 up";

/// Raises the shared counter under a lock until the file `stop` exists, and appends a byte to `raised` each time.
const COUNTER: &str = r#"perl -MIO::Handle -e '
    open($shared, "+<", "/mnt/counter") or die "open: $!";
    open($own, ">>", "raised") or die $!;
    until (-e "stop") {
        flock($shared, 2) or die "lock: $!";
        sysseek($shared, 0, 0);
        sysread($shared, $value, 10) == 10 or die "read: $!";
        sysseek($shared, 0, 0);
        syswrite($shared, sprintf("%010d", $value + 1)) == 10 or die "write: $!";
        $shared->sync or die "sync: $!";
        flock($shared, 8) or die "unlock: $!";
        syswrite($own, ".");
        select(undef, undef, undef, 0.3);
    }'"#;

/// Holds a lock and writes without a sync until the file `stop` exists. The sync fails if the lock was lost.
const HOLDER: &str = r#"perl -MIO::Handle -e '
    open($file, ">", "/mnt/held") or die "open: $!";
    flock($file, 2) or die "lock: $!";
    open($own, ">", "held.copy") or die $!;
    until (-e "stop") {
        $line = ++$count . "x" x 5000 . "\n";
        syswrite($file, $line) or die "write: $!";
        syswrite($own, $line);
        select(undef, undef, undef, 0.3);
    }
    $file->sync or die "sync: $!";'"#;

/// A volume, and ports on which clients reach whichever server is current.
struct Share<'a> {
    cluster: &'a Cluster,
    runtime: Runtime,
    current: watch::Sender<Option<Gate>>,
}

impl Share<'_> {
    /// Returns the port of a relay that closes its connections whenever the current server changes.
    fn listen(&self, client: Client) -> Result<u16> {
        let listener = self.runtime.block_on(TcpListener::bind("127.0.0.1:0"))?;
        let port = listener.local_addr()?.port();
        let current = self.current.clone();
        self.runtime.spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let mut current = current.subscribe();
                let Some(gate) = current.borrow_and_update().clone() else { continue };
                tokio::spawn(async move {
                    tokio::select! {
                        _ = gate.forward(stream, client) => {}
                        _ = current.changed() => {}
                    }
                });
            }
        });
        Ok(port)
    }

    /// Maps the volume on `node`, and returns the settings to serve it there.
    fn map(&self, node: &str, contents: Contents) -> Result<Settings> {
        let attach = format!("--format json volume attach v --device --method fuse --host {node}");
        let mut attach = self.cluster.command(&attach);
        attach.env("BLOCKD_LINK_DIR", self.cluster.path(&format!("dev-{node}")));
        let device = attach.outcome()?.success()?.json()?.string("device")?.into();
        Ok(Settings { device, contents, identity: 1 })
    }

    fn unmap(&self, node: &str) -> Result<()> {
        self.cluster.ctl(&format!("volume detach v --device --host {node} --disconnect")).map(drop)
    }

    fn serve(&self, settings: &Settings) -> Result<Server> {
        let server = self.runtime.block_on(Server::start(settings.clone()))?;
        self.current.send_replace(Some(server.gate()));
        Ok(server)
    }

    /// Cuts the server on `from` off and fences it, so that it loses its page cache as in a crash. Returns its successor.
    fn fail_over(&self, server: Server, from: &str, to: &str) -> Result<(Server, Settings)> {
        self.current.send_replace(None);
        self.cluster.ctl(&format!("volume migrate v --to {to} --force=crashed"))?;
        let settings = self.map(to, Contents::Used)?;
        let successor = self.serve(&settings)?;
        let failure = self.runtime.block_on(server.failure());
        ensure!(matches!(failure, Error::Device(_)), "{failure}");
        self.runtime.block_on(server.stop())?;
        self.unmap(from)?;
        Ok((successor, settings))
    }
}

fn mount(vm: &mut Vm, port: u16, version: &str) -> Result<String> {
    vm.sh(&format!("mount -t nfs -o vers={version},hard,port={port} 10.0.2.2:/ /mnt"))
}

fn start(vm: &mut Vm, name: &str, script: &str) -> Result<()> {
    vm.sh(&format!("({script} || touch failed; touch {name}.ended) &>> errors &")).map(drop)
}

fn raised(vm: &mut Vm) -> Result<u64> {
    Ok(vm.sh("[ ! -e failed ] || { cat errors >&2; exit 1; }; touch raised; stat -c %s raised")?.parse()?)
}

/// Waits until both guests have raised the counter a few more times.
fn wait_for_progress(guests: &mut [Vm; 2]) -> Result<()> {
    let since = Instant::now();
    for vm in guests {
        let before = raised(vm)?;
        wait_until("the counter to rise", TIMEOUT_SECS, || Ok(raised(vm)? >= before + 2))?;
    }
    println!("both guests have continued after {:.1?}", since.elapsed());
    Ok(())
}

/// Checks which user owns a file that root creates through the port.
fn check_owner(vm: &mut Vm, port: u16, expected: &str) -> Result<()> {
    mount(vm, port, "4.1")?;
    let owner = vm.sh("touch /mnt/owned; stat -c %u /mnt/owned; rm /mnt/owned; umount /mnt")?;
    ensure!(owner == expected, "the file belongs to {owner} instead of {expected}");
    Ok(())
}

#[test]
#[ignore = "boots two Linux guests"]
fn kernel_clients_keep_their_locks_and_writes_when_the_server_is_replaced() -> Result<()> {
    prerequisites::require(&["ganesha.nfsd", "mke2fs", "e2fsck", "ip", "setpriv"])?;
    let machines = [Machine::new(Init::Shell)?.cpus(1), Machine::new(Init::Shell)?.cpus(1)];
    let cluster = Host::shared()?.cluster(3).start()?;
    cluster.create_volume("v", "256MiB")?;
    let share = Share { cluster: &cluster, runtime: Runtime::new()?, current: watch::Sender::new(None) };
    let port = share.listen(Client::Authenticated)?;

    // A volume without a file system is reported, and stays untouched.
    let blank = share.map("n1", Contents::Used)?;
    let refusal = share.runtime.block_on(Server::start(blank.clone())).map(drop);
    ensure!(matches!(refusal, Err(Error::FileSystem(_))), "{refusal:?}");
    let server = share.serve(&Settings { contents: Contents::New, ..blank })?;

    let network =
        ["-netdev", "user,id=net", "-device", "virtio-net-pci,netdev=net,romfile="].map(String::from);
    let mut guests = [machines[0].boot(&network)?, machines[1].boot(&network)?];
    for (number, vm) in guests.iter_mut().enumerate() {
        // The server tells its clients apart only by their names.
        vm.sh(&format!("{NETWORK}; hostname guest{number}"))?;
    }
    let [first, second] = &mut guests;
    ensure!(mount(first, port, "4.2").is_err() && mount(first, port, "4.0").is_err());
    check_owner(first, share.listen(Client::Anonymous)?, "65534")?;
    check_owner(first, port, "0")?;

    // A file with a hole is read back by a client that has nothing in its cache.
    mount(first, port, "4.1")?;
    mount(second, port, "4.1")?;
    let fill =
        "dd if=/dev/urandom of=data bs=1M count=3; dd if=/dev/urandom of=data bs=1001 seek=5000 count=99";
    let checksum = first.sh(&format!("{fill}; cp --sparse=always data /mnt; cksum < data"))?;
    ensure!(second.sh("cksum < /mnt/data")? == checksum);

    first.sh("printf %010d 0 > /mnt/counter; sync /mnt/counter /mnt")?;
    start(first, "counter", COUNTER)?;
    start(second, "counter", COUNTER)?;
    wait_for_progress(&mut guests)?;
    // The first crash follows this lock at once.
    start(&mut guests[0], "holder", HOLDER)?;
    guests[0].sh("until [ -s held.copy ] || [ -e failed ]; do sleep 0.1; done")?;
    let (server, _) = share.fail_over(server, "n1", "n2")?;
    wait_for_progress(&mut guests)?;

    // Two servers in a row crash during their grace periods.
    let (server, _) = share.fail_over(server, "n2", "n3")?;
    let (server, _) = share.fail_over(server, "n3", "n2")?;
    let (server, settings) = share.fail_over(server, "n2", "n1")?;
    wait_for_progress(&mut guests)?;

    // A second start with `Contents::New` must not format the volume again.
    share.runtime.block_on(server.stop())?;
    let server = share.serve(&Settings { contents: Contents::New, ..settings.clone() })?;
    wait_for_progress(&mut guests)?;

    let [first, second] = &mut guests;
    ensure!(second.sh("flock --nonblock /mnt/held true || echo $?")? == "1", "the lock is no longer held");
    first.sh("touch stop; until [ -e counter.ended -a -e holder.ended ]; do sleep 0.5; done")?;
    second.sh("touch stop; until [ -e counter.ended ]; do sleep 0.5; done")?;
    let expected = raised(first)? + raised(second)?;
    let counter: u64 = first.sh("flock /mnt/counter cat /mnt/counter")?.parse()?;
    ensure!(counter == expected, "the counter is {counter} after {expected} increments");
    second.sh("echo 3 > /proc/sys/vm/drop_caches")?;
    ensure!(second.sh("cksum < /mnt/held")? == first.sh("cksum < held.copy")?, "unsynced writes were lost");
    ensure!(second.sh("cksum < /mnt/data")? == checksum);

    share.runtime.block_on(server.stop())?;
    Command::new("e2fsck").arg("-fn").arg(&settings.device).run()?;
    share.unmap("n1")?;
    cluster.destroy()
}
