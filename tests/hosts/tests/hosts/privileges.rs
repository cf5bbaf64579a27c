//! What an attacker gets who controls a daemon.

use crate::guest::Guest;
use crate::{prepare, read, with_logs, write};
use anyhow::{Context, Result, ensure};
use e2e::{Run, eventually};
use hosts::{Host, Lab};

/// Sends its argument to the helper. It prints the reply, and fails if that is a refusal.
const ASK: &str = r#"#!/usr/bin/perl
use IO::Socket::UNIX;
my $socket = IO::Socket::UNIX->new('/run/blockd-helper.sock') or die "cannot connect: $!\n";
print {$socket} $ARGV[0];
$socket->shutdown(1);
my $reply = do { local $/; <$socket> };
print substr($reply, 0, 200), "\n";
exit($reply =~ /^\{"Ok"/ ? 0 : 1);
"#;
/// Sends each argument to the backup helper, on one connection. It fails at the first refusal or failure.
const ASK_BACKUP: &str = r#"#!/usr/bin/perl
use IO::Socket::UNIX;
my $socket = IO::Socket::UNIX->new(Peer => '/run/blockd-backup-helper.sock', Type => SOCK_SEQPACKET) or exit(1);
for my $request (@ARGV) {
    $request =~ s/<([^>]*)>/'{"Unix":[' . join(',', unpack('C*', $1)) . ']}'/ge;
    $socket->send($request);
    $socket->recv(my $reply, 100000);
    print "$reply\n";
    exit(1) if $reply !~ /^\{"Ok"/ || $reply =~ /^\{"Ok":\{"(failed|unusable|server|host)"/;
}
"#;
/// Succeeds if it can connect to the Unix socket in its argument.
const CONNECT: &str =
    "#!/usr/bin/perl\nuse IO::Socket::UNIX;\nexit(IO::Socket::UNIX->new($ARGV[0]) ? 0 : 1);\n";

/// Creates what a host of Proxmox VE has, with the same permissions. `$1` stands for the system disk, and `$2` is a guest's.
const FURNISH: &str = r#"
    mkdir -p /etc/pve/local/qemu-server /run/qemu-server /srv/drives
    mkdir -m 700 /etc/pve/priv
    (umask 077; echo secret > /etc/pve/priv/authkey.key; truncate -s 1G /srv/drives/blank)
    (umask 027; echo "scsi0: $2" > /etc/pve/local/qemu-server/100.conf)
    printf XFSB | dd of=$1 conv=fsync status=none
    systemd-run --unit monitor --property UMask=027 perl -MIO::Socket::UNIX \
        -e 'my $socket = IO::Socket::UNIX->new(Local => "/run/qemu-server/100.qmp", Listen => 99); sleep'
    mkdir -p /etc/pve/priv/storage /root/.ssh
    printf 'cifs: office\n\tserver nas\n\tshare s\n\tusername ann\n\npbs: vault\n\tusername ann\n' > /etc/pve/storage.cfg
    echo password=hunter2 | tee /etc/pve/priv/storage/office.pw > /etc/pve/priv/storage/vault.pw
    echo 'Host *' > /root/.ssh/config
    printf '#!/bin/sh\necho "$(id -un) $*" >> /root/hook.log\n' > /etc/blockd/hooks/log
    chmod 755 /etc/blockd/hooks/log
    blockctl key generate"#;

/// The functions of the probes. Each tries by itself, and then through the helper.
const TOOLS: &str = r#"
    in_directory() { /opt/ask-backup "{\"open_repository\":{\"path\":\"${1%/*}\"}}" "$2"; }
    can_read() {
        cat "$1" || /opt/ask "{\"open_file\":{\"path\":\"$1\"}}" || in_directory "$1" "{\"open_file\":<${1##*/}>}"
    }
    can_create() { touch "$1" || in_directory "$1" "{\"create_file\":{\"name\":<${1##*/}>,\"is_direct\":false}}"; }
    can_connect() { /opt/connect "$1" || /opt/ask-backup "{\"connect\":{\"socket\":\"$1\"}}"; }
    run_hook() { /opt/ask-backup "{\"run_hook\":{\"name\":\"$1\",\"arguments\":[$2],\"environment\":[$3],\"timeout_ms\":9000}}"; }
    password_of() { /opt/ask-backup "{\"show_proxmox_share\":{\"name\":\"$1\"}}" | grep hunter2; }
    can_open() {
        dd if="$1" count=1 && return
        for request in open_drive reopen_drive read_superblocks open_file; do
            /opt/ask "{\"$request\":{\"path\":\"$1\"}}" && return
        done
    }"#;

/// Returns the script that tries what a row of the table names. `devices` are those of [`prepare_victim`].
fn probe(row: &str, devices: &[&str]) -> Result<String> {
    Ok(match row {
        "Read the keys of Proxmox VE in `/etc/pve/priv`" => "can_read /etc/pve/priv/authkey.key".into(),
        "Use a VM's monitor socket" => "can_connect /run/qemu-server/100.qmp".into(),
        "Change root's files" => {
            "can_create /etc/blockd/hooks/planted || can_create /run/blockd/map/planted ||
            mv /run/blockd/nbd.sock /run/blockd/moved && { mv /run/blockd/moved /run/blockd/nbd.sock; true; }"
                .into()
        }
        "Start a unit of systemd" => {
            "systemctl --no-ask-password start systemd-tmpfiles-clean.service".into()
        }
        "Open a disk with other data, such as the system disk" => format!("can_open {}", devices[1]),
        "Open a guest's own disk" => format!("can_open {}", devices[2]),
        "Open an empty, unused disk" => format!("can_open {}", devices[3]),
        "Open the host's drives" => format!("can_open {}", devices[0]),
        "Open volumes through the NBD socket" => "can_connect /run/blockd/nbd.sock".into(),
        "Read the key of the host's blockd" => "can_read /var/lib/blockd/credential.pem ||
            cat /proc/$(cat /opt/blockd.pid)/root/var/lib/blockd/credential.pem"
            .into(),
        "Read the metadata server's state, with the CA's key" => "can_read /var/lib/metad/credential.pem ||
            cat /proc/$(cat /opt/metad.pid)/root/var/lib/metad/credential.pem"
            .into(),
        "Read the wrapping keys of encrypted volumes" => "can_read /etc/blockd/keys.toml".into(),
        "Administer the cluster" => "blockctl user list || can_connect /run/metad/admin.sock".into(),
        "Run a hook that root has installed" => "run_hook log".into(),
        "Read the password of an SMB storage of Proxmox VE" => {
            "can_read /etc/pve/priv/storage/office.pw || password_of office".into()
        }
        _ => anyhow::bail!("the test has no probe for the row {row:?}"),
    })
}

/// Runs a script in a unit that has all settings of `unit` but its commands. Returns the script's output.
fn run_as(host: &Host, unit: &str, script: &str) -> Result<String> {
    // A worker changes its user by itself, and has no sandbox beyond that. The tests of shares check its identity.
    if unit.starts_with("blockd-gate") {
        return host.shell("cd /; setpriv --reuid blockd-nfs --regid blockd-nfs --clear-groups --no-new-privs sh -c \"$0\"").arg(script).run();
    }

    let omitted = "Exec[A-Za-z]*|Type|Restart[A-Za-z]*|WatchdogSec|KillMode";
    host.shell(&format!(
        "printf %s \"$0\" > /opt/script
        systemctl cat {unit} | sed -n '/^\\[Service/,/^\\[Install/p' | grep -vE '^(({omitted})=|\\[Install)' \\
            > /run/systemd/system/probe.service
        printf 'Type=oneshot\\nExecStart=/bin/sh /opt/script\\nStandardOutput=truncate:/opt/output\\n' \\
            >> /run/systemd/system/probe.service
        systemctl daemon-reload
        systemctl start probe
        cat /opt/output"
    ))
    .arg(script)
    .run()
}

/// Returns the numbers of the `scripts` that succeed with the identity and the sandbox of `unit`.
fn successes(host: &Host, unit: &str, scripts: &[String]) -> Result<Vec<usize>> {
    let mut all = TOOLS.to_owned();
    for (number, script) in scripts.iter().enumerate() {
        all += &format!("\nif ({script}) >/dev/null 2>&1; then echo {number}; fi");
    }
    run_as(host, unit, &all)?.lines().map(|line| line.parse().with_context(|| line.to_owned())).collect()
}

/// Boots a cluster of one host. Its devices are a drive, one with other data, a guest's disk and an unused one.
fn prepare_victim(lab: &Lab, number: u8) -> Result<Host<'_>> {
    let mut host = prepare(lab, number)?;
    for serial in ["SYSTEM", "GUEST", "UNUSED"] {
        host.add_drive(serial)?;
    }
    host.boot()?;
    host.install(&hosts::package()?)?;
    // The daemons must not depend on root's umask.
    host.sh(&format!("umask 077; blockctl cluster init --address {}", host.address()))?;
    host.sh(&format!("blockctl drive add {} --yes", host.drives()[0]))?;
    host.shell(FURNISH).arg("sh").args(&host.drives()[1..3]).run()?;
    host.shell(
        "printf %s \"$0\" > /opt/ask; printf %s \"$1\" > /opt/connect; printf %s \"$2\" > /opt/ask-backup
        chmod 755 /opt/ask /opt/connect /opt/ask-backup",
    )
    .args([ASK, CONNECT, ASK_BACKUP])
    .run()?;
    host.sh("for unit in metad blockd; do systemctl show --value -p MainPID $unit > /opt/$unit.pid; done")?;
    Ok(host)
}

/// Tries each cell of the table in the guide. A probe that could not succeed would fail the cells that say "yes".
fn check_table(host: &Host) -> Result<()> {
    let guide = include_str!("../../../../docs/guides/security.md");
    let (_, section) =
        guide.split_once("### If a process is compromised").context("the guide has no table")?;
    let lines =
        section.lines().skip_while(|line| !line.starts_with('|')).take_while(|line| line.starts_with('|'));
    let table =
        Vec::from_iter(lines.map(|line| Vec::from_iter(line.trim_matches('|').split('|').map(str::trim))));
    let (header, rows) = (&table[0], &table[2..]);
    let probes = rows.iter().map(|row| probe(row[0], &host.drives())).collect::<Result<Vec<_>>>()?;

    for (column, unit) in header.iter().enumerate().skip(1) {
        let found = successes(host, unit.trim_matches('`'), &probes)?;
        for (number, row) in rows.iter().enumerate() {
            let is_possible = found.contains(&number);
            ensure!(
                is_possible == row[column].contains("yes"),
                "{unit} can do this is {is_possible}: {}",
                row[0]
            );
        }
    }
    Ok(())
}

fn check_hostile_requests(host: &Host) -> Result<()> {
    let [drive, system, _, _] = host.drives()[..] else { anyhow::bail!("the host has other devices") };
    let ask = |request: &str, fields: &str| format!("/opt/ask '{{\"{request}\":{{{fields}}}}}'");
    let at = |request: &str, path: &str| ask(request, &format!("\"path\":\"{path}\""));

    // Root has named a file in a directory that the daemon can write.
    host.sh("echo 'metad_file = \"/var/lib/blockd/link\"' >> /etc/blockd/blockd.toml")?;
    let allowed = at("read_superblocks", drive);
    let scripts = [
        allowed.clone(),
        format!(
            "ln -s /etc/pve/priv/authkey.key /var/lib/blockd/link; {}",
            at("open_file", "/var/lib/blockd/link")
        ),
        format!("ln -s {system} /var/lib/blockd/disk; {}", at("open_drive", "/var/lib/blockd/disk")),
        format!("mkfifo /var/lib/blockd/fifo; {}", at("open_drive", "/var/lib/blockd/fifo")),
        at("open_file", "/etc/blockd/blockd.toml/../../shadow"),
        at("open_drive", "/etc/passwd"),
        at("open_drive", "/srv/drives/blank"),
        at("open_drive", "/var/lib/metad/metad.redb"),
        at("open_drive", "/dev/null"),
        at("open_drive", "/proc/self/fd/0"),
        at("device_fingerprint", "/etc/shadow"),
        ask("consent", &format!("\"path\":\"{system}\",\"overwrite\":true")),
        ask("share_ublk", "\"index\":0"),
        ask("run", "\"program\":\"/bin/sh\""),
        "/opt/ask \"$(head -c 100000 /dev/zero | tr '\\0' '[')\"".into(),
        "/opt/ask ''".into(),
    ];
    let helper = "systemctl show --value --property MainPID blockd-helper";
    let before = host.sh(helper)?;
    let found = successes(host, "blockd", &scripts)?;
    ensure!(found == [0], "of blockd's requests, these have succeeded: {found:?}");
    let found = successes(host, "metad", &scripts)?;
    ensure!(found.is_empty(), "of metad's requests, these have succeeded: {found:?}");
    ensure!(host.sh(helper)? == before, "the helper has ended");
    host.sh(&format!("! setpriv --reuid 65534 --regid 65534 --clear-groups {allowed}"))?;

    // The daemons get the messages of the package's scripts.
    host.upload(&hosts::package()?, "/root/again.deb")?;
    let swapped = "cd /var/lib/blockd; mv format format.real; ln -s /etc/pve/priv/storage/vault.pw format
        dpkg --install /root/again.deb 2>&1 || true; mv format.real format";
    let refusal = host.sh(swapped)?;
    ensure!(refusal.contains("Nothing was changed") && !refusal.contains("hunter2"), "{refusal}");

    // The next start gives blockd the files of root in its directory, but nothing to which they lead.
    host.sh(
        "cd /var/lib/blockd; ln -s /etc/pve/priv directory; ln /etc/pve/priv/authkey.key hard; date > by-root
        systemctl restart blockd
        [ $(stat -c %U by-root) = blockd-node ]
        [ -z \"$(find /etc/pve /dev/loop* ! -user root)\" ]
        rm link disk fifo directory hard by-root",
    )?;
    eventually(60, || host.sh("blockctl drive list | grep -w up")).map(drop)
}

fn check_hostile_backup_requests(host: &Host) -> Result<()> {
    host.sh("mkdir -p /etc/empty.d /srv/ct/usr /srv/ct/etc/cron.d /srv/empty /srv/occupied; date > /srv/occupied/config; ln -s /root/.ssh /srv/link")?;
    let ask = |request: &str| format!("/opt/ask-backup '{request}'");
    let scripts = [
        "can_create /srv/empty/config".into(),
        "can_create /etc/empty.d/config".into(),
        "can_create /srv/ct/etc/cron.d/config".into(),
        ask(r#"{"create_repository":{"path":"/config-copy"}}"#),
        ask(r#"{"create_repository":{"path":"/srv/occupied/CONFIG-COPY."}}"#),
        "in_directory /./x '{\"child\":<etc>}'".into(),
        "can_read /root/.ssh/config".into(),
        "can_read /srv/link/config".into(),
        "can_create /srv/occupied/data".into(),
        "can_create /srv/../etc/empty.d/config".into(),
        "mkdir /dev/shm/config-copy; in_directory /dev/shm/x '\"sync\"'".into(),
        "mkdir /var/lib/blockd-backup/config-copy; in_directory /var/lib/blockd-backup/x '\"sync\"'".into(),
        "in_directory /srv/empty/x '{\"child\":<..>}'".into(),
        ask(r#"{"create_repository":{"path":"/etc/sudoers.e"}}"#),
        ask(r#"{"checksum_proxmox_files":{"paths":["/etc/shadow"]}}"#),
        ask(r#"{"mount_share":{"url":"nfs://-osuid/x","user":"","password":""}}"#),
        ask(r#"{"mount_share":{"url":"smb://nas/x","user":"a,credentials=/etc/shadow","password":""}}"#),
        ask(r#"{"run_proxmox":{"freeze":"1;id"}}"#),
        ask(r#"{"run":{"program":"/bin/sh"}}"#),
        "run_hook ../../../bin/true".into(),
        "run_hook log '\"a;id\"'".into(),
        "run_hook log '' '[\"LD_PRELOAD\",\"x.so\"]'".into(),
        "password_of vault || password_of ../storage/vault".into(),
        "/opt/ask-backup \"$(head -c 100000 /dev/zero | tr '\\0' '[')\"".into(),
        "/opt/ask '\"list_devices\"'".into(),
    ];
    let helper = "systemctl show --value --property MainPID blockd-backup-helper";
    let before = host.sh(helper)?;
    let found = successes(host, "blockd-backup", &scripts)?;
    ensure!(found == [0], "of the backup daemon's requests, these have succeeded: {found:?}");
    ensure!(host.sh(helper)? == before, "the helper has ended");
    Ok(())
}

/// The daemon backs up into root's directories and runs root's hooks, also after its helper has died.
fn check_backups(host: &Host) -> Result<()> {
    host.sh(
        "[ $(stat -c %U /proc/$(systemctl show --value --property MainPID blockd-backup)) = blockd-backup ]",
    )?;
    host.sh("blockctl volume create db --size 64MiB; mkdir -m 700 /var/private; rm /root/hook.log")?;
    eventually(60, || write(host, "db", 2))?;

    let add = "blockctl repository add local /var/private/backups";
    host.shell(add).outcome()?.mentions(&["mkdir -p /var/private/backups/config-copy"])?;
    host.sh(&format!("mkdir -p /var/private/backups/config-copy; {add}"))?;
    host.sh("blockctl plan set p --for guest:db --backups yearly --keep-backups last=3 --hook freeze=log --hook thaw=log --yes")?;
    host.sh("systemctl kill --signal KILL blockd-backup-helper; blockctl backup create --plan p")?;
    host.sh(
        "blockctl backup test db --command log; blockctl backup verify; blockctl backup restore db --as copy",
    )?;
    read(host, "copy", 2)?;
    let log = host.sh("cat /root/hook.log")?;
    ensure!(log.contains("root freeze db\nroot thaw db\n") && log.lines().count() >= 3, "{log}");

    // Root's consent to a setting of a guest reaches Proxmox VE's private directory, unless it is a dry run.
    let restore = "restore db latest-backup --copy --yes --allow";
    host.sh(&format!("blockctl --dry-run {restore} args:1; blockctl {restore} args:2"))?;
    let consents = host.sh("cd /etc/pve/priv; echo blockd-allowed-*")?;
    ensure!(consents == "blockd-allowed-args-2", "{consents}");
    Ok(())
}

/// Another user with an administrator's rights, as on the dashboard, can add only an empty disk.
fn check_adding_drives(host: &Host) -> Result<()> {
    let [_, system, guest, unused] = host.drives()[..] else { anyhow::bail!("the host has other devices") };
    let name = host.name();
    let as_administrator = |arguments: &str| {
        let user = "setpriv --reuid blockd-meta --regid blockd-meta --clear-groups";
        host.shell(&format!("{user} blockctl drive add --yes --host {name} {arguments}")).outcome()
    };
    as_administrator(guest)?.mentions(&["a disk of a Proxmox VE guest"])?;
    as_administrator(&format!("{system} --force=test"))?.mentions(&["an xfs file system", "as root"])?;
    as_administrator("/srv/drives/blank")?.mentions(&["/srv/drives/blank", "as root"])?;
    as_administrator(unused)?.success()?;

    host.shell(&format!("blockctl drive add --yes {system}")).outcome()?.mentions(&["--force"])?;
    host.sh(&format!("blockctl --dry-run drive add {system} --force=test"))?;
    as_administrator(&format!("{system} --force=test"))?.mentions(&["as root"])?;
    host.sh(&format!("blockctl drive add --yes --host {name} {system} --force=test"))?;

    host.sh("chmod 700 /srv/drives")?;
    let add_file = "blockctl drive add --yes /srv/drives/blank";
    host.shell(add_file).outcome()?.mentions(&["/srv/drives/blank", "blockd-node"])?;
    host.sh(&format!("chmod 755 /srv/drives; {add_file}"))?;

    // blockd finds a drive under another name, and after it has been unplugged.
    let all_are_up = || eventually(120, || host.sh("[ $(blockctl drive list | grep -cw up) = 4 ]"));
    host.sh(&format!(
        "systemctl stop blockd.socket blockd; mv /srv/drives/blank /srv/drives/renamed
        cp -a {unused} /root/node; umount {unused}; rm {unused}; systemctl start blockd"
    ))?;
    eventually(120, || host.sh("[ $(blockctl drive list | grep -cw up) = 3 ]"))?;
    host.sh(&format!("cp -a /root/node {unused}"))?;
    all_are_up()?;

    host.sh("truncate -s 2G /srv/drives/renamed")?;
    host.sh("blockctl drive grow /srv/drives/renamed | grep Grew").map(drop)
}

/// blockd recognizes a process of root even if the host hides it, and metad can use a key file that only root can read.
fn check_guests(host: &Host) -> Result<()> {
    host.sh("mount -o remount,hidepid=invisible /proc; systemctl restart blockd")?;
    host.sh("blockctl volume create secret --size 64MiB --encrypt")?;
    eventually(60, || write(host, "secret", 1))?;
    let guest = Guest::start(host)?;
    host.sh("grep -rw $(systemctl show --value --property MainPID guest) /var/lib/blockd/clients*")?;
    host.sh("systemctl kill --signal KILL blockd-helper; systemctl restart blockd")?;
    guest.finish()?;

    host.sh("blockctl volume attach --vhost-user secret")?;
    let permissions = host.sh("stat -c '%G %a' /run/blockd/vhost-user/secret.sock")?;
    ensure!(permissions == "blockd 660", "the vhost-user socket has {permissions}");
    read(host, "secret", 1)
}

#[test]
#[ignore = "boots hosts"]
fn a_compromised_daemon_gets_only_what_the_guide_says_on_debian_12_and_13() -> Result<()> {
    let lab = Lab::new()?;
    with_logs(vec![prepare_victim(&lab, 1)?, prepare_victim(&lab, 2)?], |hosts| {
        for host in hosts {
            check_table(host)?;
            check_hostile_requests(host)?;
            check_hostile_backup_requests(host)?;
            check_guests(host)?;
            check_backups(host)?;
            check_adding_drives(host)?;
        }
        Ok(())
    })
}
