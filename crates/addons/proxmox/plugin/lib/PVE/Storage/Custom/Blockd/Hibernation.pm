package PVE::Storage::Custom::Blockd::Hibernation;

# Keeps a hibernated VM from resuming on a disk that was rewound, rolled back or replaced. Its saved
# memory caches the newer file system, and would corrupt the older one.
#
# Each of those operations gives the volume a new branch. The label pve.branch records a branch that
# the volume had while its guest was not hibernated, and a resume requires that branch.

use v5.36;

use IO::Socket::UNIX;

use PVE::Storage::Custom::Blockd::Blockctl qw(blockctl);
use PVE::Storage::Custom::Blockd::Guests;
use PVE::Storage::Custom::Blockd::Labels;
use PVE::Storage::Custom::Blockd::Qemu;

# From the specification of the NBD protocol.
use constant {
    GREETING_BYTES => 18,
    FIXED_NEWSTYLE_NO_ZEROES => 3,
    OPT_EXPORT_NAME => 1,
    EXPORT_REPLY_BYTES => 10,
};

# The connections of this process, by volume. Proxmox VE starts a VM in a task process, which exits
# after QEMU has opened the disks.
my %connections;

my sub attach($volume) {
    local $SIG{PIPE} = 'IGNORE';
    my $socket = IO::Socket::UNIX->new($PVE::Storage::Custom::Blockd::Qemu::NBD_SOCKET);
    my $receive = sub($count) { (read($socket, my $bytes, $count) // 0) == $count };
    my $request = pack('Na8NN/a*', FIXED_NEWSTYLE_NO_ZEROES, 'IHAVEOPT', OPT_EXPORT_NAME, $volume);
    return $socket
        if $socket
        && $receive->(GREETING_BYTES)
        && syswrite($socket, $request)
        && $receive->(EXPORT_REPLY_BYTES);
    die "blockd: cannot open volume $volume of a hibernated VM;"
        . " fix: see 'blockctl doctor $volume' and 'journalctl -u blockd'\n";
}

# Records the volume's branch, or, if its VM is hibernated, dies unless the branch is unchanged.
# $shown is the volume's description.
sub check($volid, $shown) {
    return if PVE::Storage::Custom::Blockd::Guests::is_temporary($volid);
    my ($vm) =
        grep { $_->{config}->{vmstate} && PVE::Storage::Custom::Blockd::Guests::uses($_, $volid) }
        PVE::Storage::Custom::Blockd::Guests::list_local();
    return PVE::Storage::Custom::Blockd::Labels::set($shown, 'pve.branch' => $shown->{branch})
        if !$vm;

    # blockd refuses to rewind an attached volume, so the result holds until QEMU has opened it.
    my $volume = $shown->{name};
    my $connection = attach($volume);
    $shown = blockctl("activate volume $volume", [qw(volume show), $volume, '--chunks=0']);
    my $recorded = $shown->{labels}->{'pve.branch'};
    if (($recorded // '') ne $shown->{branch}) {
        my $verb = defined($recorded) ? 'was' : 'may have been';
        die "blockd: cannot resume VM $vm->{id}: volume $volume $verb rewound, rolled back or"
            . " replaced during the hibernation; fix: discard the saved memory with"
            . " 'qm set $vm->{id} --delete vmstate', or, only if the contents are exactly as the VM"
            . " left them, run 'blockctl volume label $volume pve.branch=$shown->{branch}'\n";
    }
    $connections{$volume} = $connection;
    return;
}

# Closes the connection that check() has opened, if any.
sub release($volume) {
    delete $connections{$volume};
    return;
}

1;
