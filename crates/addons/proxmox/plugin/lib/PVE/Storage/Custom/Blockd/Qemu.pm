package PVE::Storage::Custom::Blockd::Qemu;

# QEMU's NBD client: how to address an export, and how to make a running VM reconnect.
#
# QEMU notices a closed connection only at the disk's next request, and learns the size of an export
# only when it connects. An idle disk therefore needs a read, which this module sends through the
# VM's monitor.

use v5.36;

use Digest::MD5 qw(md5_hex);
use List::Util qw(min);
use Time::HiRes qw(sleep);

use PVE::Storage::Custom::Blockd::Blockctl qw(blockctl local_node now);
use PVE::Storage::Custom::Blockd::Guests;

use constant {
    # Seconds for which a guest's requests wait while blockd is down, before they fail.
    RECONNECT_DELAY => 3600,
    # Seconds to wait for a disk to reconnect to a running blockd. QEMU tries at least every 16.
    RECONNECT_TIMEOUT => 30,
};

our $NBD_SOCKET = '/run/blockd/nbd.sock';

# Returns the options for -blockdev.
sub blockdev($export) {
    return {
        driver => 'nbd',
        server => { type => 'unix', path => "$NBD_SOCKET" },
        export => "$export",
        # JSON::XS would quote the constant itself, because uri() has used it as a string.
        'reconnect-delay' => int(RECONNECT_DELAY),
    };
}

# The name shows grow() that the options in a path took effect.
my sub node_name($export) {
    return 'blockd-' . substr(md5_hex($export), 0, 24);
}

# Returns a URI that also sets reconnect-delay when it is pasted into "-drive file=", as it is for
# machine versions before 10.0. -drive splits it at the commas. Programs that take it as a whole
# ignore the options as the URI's fragment.
my sub uri($export) {
    my $node_name = node_name($export);
    my $options = 'file.reconnect-delay=' . RECONNECT_DELAY . ",file.node-name=$node_name";
    return "nbd+unix:///$export?socket=$NBD_SOCKET#,$options";
}

# Returns a file name that sets reconnect-delay when QEMU takes it as a whole. The raw node is needed
# because a monitor command's "format" replaces the outermost driver.
my sub json_file_name($export) {
    require JSON::PP;
    my $file = { blockdev($export)->%*, 'node-name' => node_name($export) };
    return 'json:' . JSON::PP->new->canonical->encode({ driver => 'raw', file => $file });
}

# Returns a path with which a VM reconnects, in the form uri or json. -drive would split JSON at its
# commas, and the monitor ignores the options of a URI.
sub path($export, $form = 'uri') {
    return $form eq 'json' ? json_file_name($export) : uri($export);
}

my sub monitor($vmid, $command, %arguments) {
    require PVE::QemuServer::Monitor;
    $arguments{timeout} = RECONNECT_TIMEOUT;
    return PVE::QemuServer::Monitor::mon_cmd($vmid, $command, %arguments);
}

# Returns the VM's connections to volumes, as hashes with the keys vmid, node and volume.
my sub disks_of($vmid) {
    my @disks;
    for my $node (monitor($vmid, 'query-named-block-nodes', flat => \1)->@*) {
        next if $node->{drv} ne 'nbd';
        my ($volume) = $node->{file} =~ m{^nbd\+unix:///([\w./-]+)\?socket=\Q$NBD_SOCKET\E\z}
            or next;
        push @disks, { vmid => $vmid, node => $node->{'node-name'}, volume => $volume };
    }
    return @disks;
}

my sub running_vms(@guests) {
    return map { $_->{id} }
        grep { PVE::Storage::Custom::Blockd::Guests::is_running_vm($_) } @guests;
}

# Reads from each disk until $is_done accepts it, and returns the disks for which it never did. The
# monitor does not report the result of a read.
my sub read_until($is_done, @disks) {
    my ($deadline, $interval) = (now() + RECONNECT_TIMEOUT, 0.02);
    while (1) {
        @disks = grep {
            my $read = qq{qemu-io $_->{node} "read -q 0 512"};
            # A VM that has stopped or hangs must not keep the others from reconnecting.
            eval { monitor($_->{vmid}, 'human-monitor-command', 'command-line' => $read) };
            !$is_done->($_);
        } @disks;
        return @disks if !@disks || now() > $deadline;
        sleep($interval = min(2 * $interval, 2));
    }
}

my sub accepts_size($disk, $size) {
    my %arguments = ('node-name' => $disk->{node}, size => int($size));
    return 1 if eval { monitor($disk->{vmid}, 'block_resize', %arguments); 1 };
    return $@ =~ /Cannot grow NBD nodes/ ? 0 : die $@;
}

# Grows a volume to $size bytes, so that block_resize then succeeds in the VMs that have it open.
sub grow($volid, $volume, $size) {
    my @users = grep { PVE::Storage::Custom::Blockd::Guests::uses($_, $volid) }
        PVE::Storage::Custom::Blockd::Guests::list_local();
    my @disks = grep { $_->{volume} eq $volume } map { disks_of($_) } running_vms(@users);

    # QEMU generates a name for a node that was opened from a bare URI, without reconnect-delay.
    if (my ($disk) = grep { $_->{node} =~ /^#/ } @disks) {
        die "blockd: cannot resize volume $volume: VM $disk->{vmid} would get I/O errors, because"
            . " the disk does not reconnect; fix: migrate or reboot the VM first\n";
    }

    my @reconnect = @disks ? ('--reconnect') : ();
    blockctl("resize volume $volume", [qw(volume resize), $volume, "--size=${size}B", @reconnect]);
    if (my ($disk) = read_until(sub($disk) { accepts_size($disk, $size) }, @disks)) {
        die "blockd: volume $volume has grown, but VM $disk->{vmid} has not reconnected to it;"
            . " fix: migrate or reboot the VM, and run 'qm disk rescan'\n";
    }
    return;
}

# Makes all VMs on this node reconnect their disks. Returns a message for each failure.
sub reconnect_all() {
    my @vms = running_vms(PVE::Storage::Custom::Blockd::Guests::list_local()) or return;

    # A VM is blocked while its monitor reads, so wait until volumes can be attached.
    until (eval { local_node() && blockctl('reach the cluster', [qw(host list)]) }) {
        warn $@;
        sleep(2);
    }

    my (@disks, @failures);
    for my $vmid (@vms) {
        eval {
            # Only the QEMU that runs the guest may attach its volumes.
            my $is_passive = monitor($vmid, 'query-status')->{status} =~ /^(?:in|post)migrate\z/;
            push @disks, disks_of($vmid) if !$is_passive;
            1;
        } or push @failures, "VM $vmid: $@";
    }
    for my $disk (read_until(sub($disk) { local_node()->{open}->{ $disk->{volume} } }, @disks)) {
        push @failures, "VM $disk->{vmid} did not reconnect to volume $disk->{volume};"
            . " if 'journalctl -u blockd' shows that its export failed, stop and start the VM\n";
    }
    return @failures;
}

1;
