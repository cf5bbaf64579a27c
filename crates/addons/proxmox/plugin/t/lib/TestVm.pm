package TestVm;

# A VM with one disk, played by qemu-storage-daemon, which has QEMU's block layer and monitor.

use v5.36;

use IO::Socket::UNIX;
use JSON::PP qw(decode_json encode_json);
use POSIX ();
use Scalar::Util qw(weaken);

use TestCluster ();

# The running VMs by "node/vmid".
my %running;

sub find($vmid) {
    return $running{"$PVE::INotify::NODENAME/$vmid"};
}

# Starts a VM on the current node as qemu-server does. It runs until the object is destroyed.
# %overrides change the options of the disk's protocol node; undef removes one.
sub start($class, $vmid, $volname, %overrides) {
    state $count = 0;
    TestCluster::activate($volname);
    my $options = $TestCluster::PLUGIN->qemu_blockdev_options(
        $TestCluster::SCFG, $TestCluster::STORE, $volname, '10.0', {},
    );
    my %file = (%$options, 'node-name' => 'protocol', %overrides);
    delete @file{ grep { !defined($file{$_}) } keys %file };

    my $sockets = "$TestCluster::WORK_DIR/" . $count++;
    my $pid = fork() // die "cannot fork: $!\n";
    if (!$pid) {
        exec(
            'qemu-storage-daemon',
            '--chardev' => "socket,id=qmp,path=$sockets.qmp,server=on,wait=off",
            '--monitor' => 'chardev=qmp',
            '--nbd-server' => "addr.type=unix,addr.path=$sockets.nbd",
        ) or POSIX::_exit(127);
    }
    my $self = bless({ pid => $pid, nbd => "$sockets.nbd", status => 'running' }, $class);
    my $connect = sub { $self->{qmp} = IO::Socket::UNIX->new("$sockets.qmp") };
    TestCluster::wait_until('the monitor listens', $connect);
    $self->qmp('qmp_capabilities');
    my %disk = (driver => 'raw', 'node-name' => 'disk', 'read-only' => $file{'read-only'} // \0);
    $self->qmp('blockdev-add', %disk, file => \%file);
    weaken($running{"$PVE::INotify::NODENAME/$vmid"} = $self);
    return $self;
}

sub qmp($self, $command, %arguments) {
    $self->{qmp}->say(encode_json({ execute => $command, arguments => \%arguments }));
    while (defined(my $line = $self->{qmp}->getline)) {
        my $message = decode_json(($line =~ /(.*)/)[0]);
        die "$command failed: $message->{error}->{desc}\n" if $message->{error};
        return $message->{return} if exists($message->{return});
    }
    die "qemu-storage-daemon has exited\n";
}

# Sends a qemu-io request through a block node, and returns whether it succeeded. The export is
# temporary because it prevents resizing.
sub io($self, $request, $node = 'disk') {
    my %export = (id => 'io', name => 'io', 'node-name' => $node);
    $export{writable} = \1 if $request =~ /^write/;
    $self->qmp('block-export-add', type => 'nbd', %export);
    my $succeeded = TestCluster::io("nbd+unix:///io?socket=$self->{nbd}", $request);
    $self->qmp('block-export-del', id => 'io', mode => 'hard');
    TestCluster::wait_until('the export is gone', sub { !$self->qmp('query-block-exports')->@* });
    return $succeeded;
}

sub DESTROY($self) {
    local ($?, $!);
    kill('KILL', $self->{pid});
    waitpid($self->{pid}, 0);
    return;
}

1;
