package PVE::Storage::Custom::Blockd::Freeze;

# Freezes the file systems of a VM through its guest agent.
#
# A guest stays frozen if this process dies. A note is therefore written before the freeze, and is
# emptied only once the agent has confirmed the thaw. Its flock shows whether its writer is alive.

use v5.36;

use Fcntl qw(:flock);
use File::Path qw(make_path);
use IO::Handle;
use IO::Select;
use List::Util qw(first max);

use PVE::QemuServer::Helpers;
use PVE::QemuServer::Monitor;

use PVE::Storage::Custom::Blockd::Blockctl qw(now);
use PVE::Storage::Custom::Blockd::Guests;

our $NOTE_DIR = '/run/blockd-pve-frozen';

# The seconds from the request to freeze until the request to thaw.
our $LIMIT = 10;

# The leader waits eight seconds for a freeze.
my %TIMEOUTS = (status => 2, freeze => 7, thaw => 5);

# Returns the agent's answer, or undef after a timeout or an error, which the agent sends as a hash.
my sub ask($vmid, $verb) {
    my @command = ("guest-fsfreeze-$verb", timeout => $TIMEOUTS{$verb});
    my $answer = eval { PVE::QemuServer::Monitor::mon_cmd($vmid, @command) };
    return ref($answer) ? undef : $answer;
}

my sub open_file($dir, $name) {
    make_path($dir);
    open(my $handle, '+>>', "$dir/$name") or die "cannot open $dir/$name: $!\n";
    return $handle;
}

# Returns the number of file systems that were still frozen. The agent handles its requests in
# order, so its answer also covers a freeze that has timed out.
my sub thaw($vmid, $note) {
    my $count = ask($vmid, 'thaw');
    die "VM $vmid may still be frozen, because its guest agent has not confirmed the thaw; retrying\n"
        if !defined($count) && (ask($vmid, 'status') // '') ne 'thawed';
    truncate($note, 0);
    return $count;
}

# Freezes the VM, calls $on_frozen, and thaws when $input ends or the time is up. Dies unless the VM
# was frozen until the end of $input.
sub hold($vmid, $input, $on_frozen) {
    local $SIG{PIPE} = 'IGNORE';
    # With this lock of Proxmox VE, no migration takes the frozen VM away, and no vzdump starts and
    # relies on a freeze that is about to end.
    my $lock = PVE::Storage::Custom::Blockd::Guests::try_lock_vm($vmid)
        or die "Proxmox VE is changing VM $vmid\n";
    my $guest = first { $_->{id} == $vmid } PVE::Storage::Custom::Blockd::Guests::list_local();
    my $pid = $guest && PVE::QemuServer::Helpers::vm_running_locally($vmid)
        or die "VM $vmid does not run on this host\n";
    die "VM $vmid is locked ($guest->{config}->{lock})\n" if $guest->{config}->{lock};

    my $note = open_file($NOTE_DIR, $vmid);
    die "an earlier freeze of VM $vmid has not ended\n" if !flock($note, LOCK_EX | LOCK_NB) || -s $note;
    my $status = ask($vmid, 'status') // die "the guest agent of VM $vmid does not answer\n";
    die "another program has frozen VM $vmid\n" if $status ne 'thawed';
    my $select = IO::Select->new($input);
    die "the freeze of VM $vmid is no longer needed\n" if $select->can_read(0);

    my $deadline = now() + $LIMIT;
    $note->printflush("$pid $deadline\n") or die "cannot write to $NOTE_DIR: $!\n";
    my $is_frozen = ask($vmid, 'freeze');
    my $is_released = $is_frozen && $on_frozen->() && $select->can_read(max(0, $deadline - now()));
    my $has_lasted = thaw($vmid, $note);
    die "the guest agent of VM $vmid has not frozen its file systems in time\n" if !$is_frozen;
    die "VM $vmid was thawed before its snapshot was complete\n" if !$is_released || !$has_lasted;
    return;
}

my sub thaw_leftover($vmid) {
    my $note = open_file($NOTE_DIR, $vmid);
    my $is_orphan = flock($note, LOCK_EX | LOCK_NB);
    seek($note, 0, 0);
    my ($pid, $deadline) = split(' ', <$note> // return);
    return if !$is_orphan && now() < $deadline + $LIMIT;
    my $is_same_run = (PVE::QemuServer::Helpers::vm_running_locally($vmid) // 0) == $pid;
    return $is_same_run ? thaw($vmid, $note) : truncate($note, 0);
}

# Thaws the VMs whose freezing process has died, hangs or has given up.
sub thaw_leftovers() {
    my $failures = '';
    for my $vmid (map { m{/([0-9]+)\z} } grep { -s } glob("$NOTE_DIR/*")) {
        eval { thaw_leftover($vmid); 1 } or $failures .= $@;
    }
    die $failures if $failures;
    return;
}

1;
