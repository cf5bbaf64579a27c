# Stands in for Proxmox VE and SSH on a host with one VM, which has one disk. The VM is a
# qemu-storage-daemon and a writer. As in Proxmox, a move writes the configuration that it loaded
# before the copy, and does so only after QEMU's switch.
package StandIn;

use v5.36;

use IO::Socket::INET;
use IO::Socket::UNIX;

# The writer appends sectors to the part of the disk that follows its constant data.
use constant { MIB => 1 << 20, CONSTANT_MIB => 144, DISK_MIB => 160, SSH_PORT => 2222 };
# Has one byte for each acknowledged write.
my $ACKNOWLEDGED = '/root/acknowledged';

sub sh($command) { system($command) == 0 or die "`$command` failed\n" }

sub slurp($path) {
    open(my $file, '<', $path) or die "$path: $!\n";
    local $/;
    return scalar(<$file>);
}

sub config_path($id) { "/etc/pve/qemu-server/$id.conf" }

sub unlocked_config($id, $digest = '') {
    my $path = config_path($id);
    my %config = slurp($path) =~ /^(\w+): (.*)$/mg;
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

sub PVE::QemuServer::check_running($id) { -e "/run/qemu-server/$id.pid" }

sub PVE::QMPClient::cmd($, $, $command) {
    my $socket = IO::Socket::UNIX->new('/run/vm.qmp') or die "no monitor: $!\n";
    my $reply;
    for my $request ('"qmp_capabilities"', qq("$command->{execute}", "arguments": {$command->{json}})) {
        print {$socket} qq({"execute": $request}\n);
        do { $reply = <$socket> // die "QEMU has exited\n" } until $reply =~ /^\{"(return|error)"/;
        die "$request: $reply" if $reply =~ /^\{"error"/;
    }
    return $reply;
}

# Supports only strings as arguments, and returns the members of the reply as a list of one object.
sub PVE::QemuServer::Monitor::mon_cmd($id, $execute, %arguments) {
    return { status => 'running' } if $execute eq 'query-status';
    return sh("systemctl kill --signal \U$execute\E writer") if $execute =~ /^(stop|cont)$/;
    delete $arguments{timeout};
    my $json = join(', ', map { qq("$_": "$arguments{$_}") } keys %arguments);
    my $reply = PVE::QMPClient->cmd($id, { execute => $execute, arguments => \%arguments, json => $json });
    return [{ $reply =~ /"([\w-]+)": (?|"([^"]*)"|(true))/g }];
}

sub PVE::Storage::vdisk_alloc($, $storage, $id) {
    my ($name, $size) = ("vm-$id-disk-0", DISK_MIB);
    sh($storage eq 'fast'
        ? "blockctl volume create $name --size ${size}MiB --copies 2 --chunk-size 16MiB"
        : "lvcreate -n $name -V ${size}m --thinpool pve/data");
    return "$storage:$name";
}

sub PVE::Storage::vdisk_create_base($, $) { die "the VM is not a template\n" }

sub PVE::Storage::vdisk_free($, $volume) {
    my ($storage, $name) = split(/:/, $volume);
    sh($storage eq 'fast' ? "blockctl --yes volume delete $name || [ \$? = 3 ]" : "lvremove -f pve/$name");
}

sub blockdev($node, $volume) {
    my ($storage, $name) = split(/:/, $volume);
    return qq("node-name": "$node", ) . ($storage eq 'fast'
        ? qq("driver": "nbd", "export": "$name", "reconnect-delay": 3600, "open-timeout": 300, )
            . '"server": {"type": "unix", "path": "/run/blockd/nbd.sock"}'
        : qq("driver": "host_device", "filename": "/dev/pve/$name", "cache": {"direct": true}));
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
    my $monitor = sub($execute, $json = '') { PVE::QMPClient->cmd($id, { execute => $execute, json => $json }) };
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
    PVE::AbstractConfig->write_config($id, { %$config, $key => $target, unused0 => $config->{$key} });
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

sub pvesh($, $path, @) {
    my $nodes = slurp('/etc/pve/storage-nodes') =~ s/\n//r;
    my %replies = (
        '/storage' => '[{"storage": "fast", "type": "blockd", "blockd-copies": 2}, {"storage": "local-lvm",'
            . qq( "type": "lvmthin", "vgname": "pve", "thinpool": "data", "nodes": "$nodes"}]),
        '/cluster/replication' => '[]',
        '/cluster/backup-info/not-backed-up' => '[{"vmid": 102}]',
    );
    say $replies{$path} // die "unknown path $path\n";
}

# The hosts share no file system, and only the first one reads the list of storages.
sub pvesm($command, $, $option, $nodes) {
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
        $disk->(CONSTANT_MIB * MIB + 512 * $number, 512, sector($number));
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
