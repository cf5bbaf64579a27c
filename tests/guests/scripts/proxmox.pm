# Stands in for Proxmox VE and SSH on a host with one running VM, which has one disk. The VM is a
# qemu-storage-daemon and a writer. As in Proxmox, a move writes the configuration that it loaded
# before the copy, and does so only after QEMU's switch. The move of a stopped VM fails halfway.
package StandIn;

use v5.36;

use Fcntl qw(:flock);
use IO::Socket::INET;
use IO::Socket::UNIX;
use JSON::PP qw(decode_json encode_json);

# The writer appends sectors to the part of the disk that follows its constant data.
use constant { MIB => 1 << 20, CONSTANT_MIB => 144, DISK_MIB => 160, SSH_PORT => 2222 };
# Has one byte for each acknowledged write.
my $ACKNOWLEDGED = '/root/acknowledged';
# The writer locks this file during each write, so that a paused VM has none in flight.
my $WRITING = '/run/vm.writing';
# The volume group or dataset of each local storage. No host has all of them.
my %PLACES = ('local-lvm' => 'pve', second => 'second', zfs => 'tank/data');

sub sh($command) { system($command) == 0 or die "`$command` failed\n" }

sub slurp($path) {
    open(my $file, '<', $path) or die "$path: $!\n";
    local $/;
    return scalar(<$file>);
}

sub config_path($id) { "/etc/pve/qemu-server/$id.conf" }

sub PVE::QemuConfig::load_config($, $id) { +{ slurp(config_path($id)) =~ /^(\w+): (.*)$/mg } }

sub PVE::QemuConfig::lock_config($, $, $code) { $code->() }

sub unlocked_config($id, $digest = '') {
    my $path = config_path($id);
    my %config = PVE::QemuConfig->load_config($id)->%*;
    die "VM is locked ($config{lock})\n" if $config{lock};
    die "the digest differs\n" if index(`sha1sum $path`, $digest) != 0;
    return \%config;
}

sub PVE::AbstractConfig::write_config($, $id, $config) {
    open(my $file, '>', '/etc/pve/new') or die "$!\n";
    print {$file} map { "$_: $config->{$_}\n" } sort keys %$config;
    $file->flush() and $file->sync() and rename('/etc/pve/new', config_path($id)) or die "$!\n";
}

sub PVE::QemuConfig::set_lock($, $id, $lock) {
    PVE::AbstractConfig->write_config($id, { unlocked_config($id)->%*, lock => $lock });
}

sub PVE::QemuConfig::remove_lock($, $id, $lock) {
    my $config = PVE::QemuConfig->load_config($id);
    delete($config->{lock}) eq $lock or die "VM has another lock\n";
    PVE::AbstractConfig->write_config($id, $config);
}

sub PVE::QemuServer::check_running($id) {
    my $path = "/run/qemu-server/$id.pid";
    return -e $path && int(slurp($path));
}

sub PVE::QMPClient::cmd($, $, $command) {
    my $socket = IO::Socket::UNIX->new('/run/vm.qmp') or die "no monitor: $!\n";
    my $arguments = encode_json($command->{arguments});
    my $reply;
    for my $request ('"qmp_capabilities"', qq("$command->{execute}", "arguments": $arguments)) {
        print {$socket} qq({"execute": $request}\n);
        do { $reply = <$socket> // die "QEMU has exited\n" } until $reply =~ /^\{"(return|error)"/;
        die "$request: $reply" if $reply =~ /^\{"error"/;
    }
    return $reply;
}

sub PVE::QemuServer::Monitor::mon_cmd($id, $execute, %arguments) {
    return { status => 'running' } if $execute eq 'query-status';
    return sh("flock $WRITING systemctl kill --signal STOP writer") if $execute eq 'stop';
    return sh('systemctl kill --signal CONT writer') if $execute eq 'cont';
    delete $arguments{timeout};
    my $reply = PVE::QMPClient->cmd($id, { execute => $execute, arguments => \%arguments });
    return decode_json($reply)->{return};
}

sub device($volume) {
    my ($storage, $name) = split(/:/, $volume);
    return ($storage eq 'zfs' ? '/dev/zvol' : '/dev') . "/$PLACES{$storage}/$name";
}

sub copies() { int(slurp('/etc/pve/copies')) }

sub PVE::Storage::vdisk_alloc($, $storage, $id) {
    my ($name, $size) = ("vm-$id-disk-0", DISK_MIB);
    if ($storage eq 'fast') {
        sh("blockctl volume create $name --size ${size}MiB --chunk-size 16MiB --copies " . copies());
        return "$storage:$name";
    }
    $name = "vm-$id-disk-1" if -e device("$storage:$name");
    sh($storage eq 'zfs'
        ? "zfs create -s -V ${size}m $PLACES{zfs}/$name >&2"
        : "lvcreate -n $name -V ${size}m --thinpool $PLACES{$storage}/data >&2");
    sleep(1) until -b device("$storage:$name");
    return "$storage:$name";
}

# Prints the path of the new VM's disk.
sub vm_create($storage, $id) {
    my $volume = PVE::Storage::vdisk_alloc(undef, $storage, $id);
    PVE::AbstractConfig->write_config($id, { scsi0 => $volume });
    say device($volume);
}

sub PVE::Storage::vdisk_create_base($, $) { die "the VM is not a template\n" }

sub PVE::Storage::vdisk_free($, $volume) {
    my ($storage, $name) = split(/:/, $volume);
    return sh("blockctl --yes volume delete $name || [ \$? = 3 ]") if $storage eq 'fast';
    sh(($storage eq 'zfs' ? 'zfs destroy' : 'lvremove -f') . " $PLACES{$storage}/$name");
}

sub blockdev($node, $volume) {
    my ($storage, $name) = split(/:/, $volume);
    return qq("node-name": "$node", ) . ($storage eq 'fast'
        ? qq("driver": "nbd", "export": "$name", "reconnect-delay": 3600, "open-timeout": 300, )
            . '"server": {"type": "unix", "path": "/run/blockd/nbd.sock"}'
        : sprintf('"driver": "host_device", "filename": "%s", "cache": {"direct": true}', device($volume)));
}

# Lets the test kill a process at a known point.
sub hold($point) {
    return if !-e "/run/hold-$point";
    sh("echo $$ > /run/held");
    sleep(1) while -e "/run/hold-$point";
}

sub PVE::CLI::qm::run_cli_handler($) {
    my (undef, undef, $id, $key, $storage, undef, $digest) = @ARGV;
    my $config = unlocked_config($id, $digest);
    my $monitor = sub($execute, $json = '') {
        PVE::QMPClient->cmd($id, { execute => $execute, arguments => decode_json("{$json}") });
    };
    my $await = sub($status) {
        while (1) {
            my $jobs = $monitor->('query-jobs');
            print STDERR $jobs;
            die "the mirror has failed\n" if $jobs =~ /"error"/;
            return if $jobs =~ /"status": "$status"/;
            sleep(2);
        }
    };
    my $target = PVE::Storage::vdisk_alloc(undef, $storage, $id);
    if (!PVE::QemuServer::check_running($id)) {
        sh("qemu-io -f raw -c 'write 0 8M' 'nbd+unix:///vm-$id-disk-0?socket=/run/blockd/nbd.sock'");
        eval { PVE::Storage::vdisk_free(undef, $target); 1 } or warn $@;
        die "the source is unreadable\n";
    }
    $monitor->('blockdev-add', blockdev('copy', $target));
    # A small buffer keeps the latency of emulated drives below blockd's timeouts.
    $monitor->('blockdev-mirror', '"job-id": "move", "device": "disk", "target": "copy", '
        . '"sync": "full", "auto-dismiss": false, "buf-size": 1048576');
    hold('copying');
    $await->('ready');
    PVE::QemuServer::Monitor::mon_cmd($id, 'job-complete', id => 'move');
    $await->('concluded');
    $monitor->('job-dismiss', '"id": "move"');
    $monitor->('blockdev-del', '"node-name": "disk"');
    hold('switched');
    my $unused = $config->{unused0} ? 'unused1' : 'unused0';
    PVE::AbstractConfig->write_config($id, { %$config, $key => $target, $unused => $config->{$key} });
}

sub qm($command, $id, %options) {
    my $config = unlocked_config($id, $options{'--digest'} // '');
    if ($command eq 'set') {
        PVE::Storage::vdisk_free(undef, delete($config->{ $options{'--delete'} }));
        return PVE::AbstractConfig->write_config($id, $config);
    }
    die "unknown command $command\n" if $command ne 'start';
    my $disk = blockdev('disk', $config->{scsi0});
    sh("mkdir -p /run/qemu-server; qemu-storage-daemon --daemonize --pidfile /run/qemu-server/$id.pid"
        . " --blockdev '{$disk}' --chardev socket,id=qmp,path=/run/vm.qmp,server=on,wait=off"
        . ' --monitor chardev=qmp --nbd-server addr.type=unix,addr.path=/run/vm.nbd'
        . ' --export nbd,id=disk,node-name=disk,writable=on');
}

# The file with the only storage of the type dir.
my $DIRECTORY = '/etc/pve/directory.json';

sub pvesh($command, $path, @) {
    return if $command eq 'create' && $path =~ m{^/cluster/firewall/};
    my $nodes = slurp('/etc/pve/storage-nodes') =~ s/\n//r;
    my %replies = (
        '/storage' => encode_json([
            { storage => 'fast', type => 'blockd', 'blockd-copies' => copies(), nodes => 'pve1,pve2,pve3' },
            { storage => 'local-lvm', type => 'lvmthin', vgname => 'pve', thinpool => 'data', nodes => $nodes },
            { storage => 'second', type => 'lvmthin', vgname => 'second', thinpool => 'data' },
            { storage => 'zfs', type => 'zfspool', pool => $PLACES{zfs}, sparse => 1 },
            -e $DIRECTORY ? decode_json(slurp($DIRECTORY)) : (),
        ]),
        '/cluster/firewall/ipset' => '[]',
        '/cluster/firewall/rules' => '[]',
        '/cluster/replication' => '[]',
        '/cluster/backup-info/not-backed-up' => '[{"vmid": 102}]',
    );
    say $replies{$path} // die "unknown path $path\n";
}

# The hosts share no file system, and only the first one reads the list of storages.
sub pvesm($command, $object, $option = '', $nodes = '', @more) {
    return unlink $DIRECTORY if $command eq 'remove';
    if ($command eq 'add') {
        my %options = ($nodes, @more);
        my $storage = { storage => $option, type => $object, path => $options{'--path'}, content => $options{'--content'} };
        return sh("echo '" . encode_json($storage) . "' > $DIRECTORY");
    }
    return PVE::Storage::vdisk_free(undef, $object) if $command eq 'free';
    die "unknown command\n" if "$command $option" !~ /^set --(nodes|disable)$/;
    $nodes = 'none' if $option eq '--disable';
    ssh('root@10.0.0.1', "echo $nodes > /etc/pve/storage-nodes");
}

sub ssh(@arguments) {
    my ($host, $line) = @arguments[-2, -1];
    my $socket = IO::Socket::INET->new(PeerAddr => $host =~ s/.*@//r, PeerPort => SSH_PORT)
        or die "cannot connect to $host: $!\n";
    print {$socket} $line;
    $socket->shutdown(1);
    local $/;
    my ($failed, $errors, $output) = split(/\0/, <$socket> // '', 3);
    die "lost the connection to $host\n" if !defined($output);
    print $output;
    print STDERR $errors;
    exit($failed);
}

sub sshd() {
    my $listener = IO::Socket::INET->new(LocalPort => SSH_PORT, Listen => 16, ReuseAddr => 1) or die "$!\n";
    local $SIG{CHLD} = 'IGNORE';
    while (my $socket = $listener->accept()) {
        next if fork();
        local ($/, $SIG{CHLD}) = (undef, 'DEFAULT');
        my $line = <$socket>;
        open(STDERR, '>', "/run/ssh.$$") and open(my $pipe, '-|', 'bash', '-c', $line) or die "$!\n";
        my $output = <$pipe> // '';
        print {$socket} join("\0", close($pipe) ? 0 : 1, slurp("/run/ssh.$$"), $output);
        exit(0);
    }
}

# Returns a function that reads from the VM's disk or, if it is given data, writes with FUA.
sub open_disk() {
    my $socket = IO::Socket::UNIX->new('/run/vm.nbd') or die "the VM is not running: $!\n";
    my $receive = sub($length) {
        read($socket, my $bytes, $length) == $length or die "QEMU has disconnected\n";
        return $bytes;
    };
    $receive->(18);
    print {$socket} pack('N a8 N N/a*', 3, 'IHAVEOPT', 1, 'disk');
    $receive->(10);
    return sub($offset, $length, $data = '') {
        my $writes = length($data) ? 1 : 0;
        print {$socket} pack('N n n Q> Q> N', 0x25609513, $writes, $writes, 0, $offset, $length), $data;
        my $error = unpack('x4 N', $receive->(16));
        die "I/O error $error at offset $offset\n" if $error;
        return $writes ? undef : $receive->($length);
    };
}

sub sector($number) { pack('N', $number + 1) x 128 }

# No sector is written twice, so a later write cannot hide a lost one.
sub vm_write() {
    my $disk = open_disk();
    open(my $log, '>>', $ACKNOWLEDGED) or die "$!\n";
    for (my $number = -s $log || 0;; $number++) {
        open(my $lock, '>>', $WRITING) or die "$!\n";
        flock($lock, LOCK_EX) or die "$!\n";
        $disk->(CONSTANT_MIB * MIB + 512 * $number, 512, sector($number));
        close($lock);
        syswrite($log, '.') and $log->sync() or die "$!\n";
        select(undef, undef, undef, 0.5);
    }
}

# Checks the acknowledged writes, and prints the constant data.
sub vm_read() {
    my $disk = open_disk();
    my $count = -s $ACKNOWLEDGED or die "the writer has written nothing\n";
    my $written = $disk->(CONSTANT_MIB * MIB, 512 * $count);
    substr($written, 512 * $_, 512) eq sector($_) or die "write $_ of $count is lost\n" for 0 .. $count - 1;
    print $disk->($_ * MIB, MIB) for 0 .. CONSTANT_MIB - 1;
}

1;
