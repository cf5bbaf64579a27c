package PVE::Storage::Custom::Blockd::Guests;

# Finds the guests that use a volume, and the Proxmox VE nodes that they belong to.
#
# The number in a volume's name is not enough: the Proxmox CSI plugin, for one, attaches volumes of
# the guest 9999 to other guests. The configuration files are read directly, because the modules
# that parse them depend on the storage layer.

use v5.36;

use Fcntl qw(:flock);

use PVE::INotify;

our $NODES_DIR = '/etc/pve/nodes';
our $LOCK_DIR = '/var/lock/qemu-server';

our $DRIVE_KEY = qr/^(?:(?:ide|sata|scsi|virtio|efidisk|tpmstate|mp)\d+|rootfs)\z/;

# Returns the volume ID or the path in the setting of a drive.
sub source($setting) {
    return ($setting =~ /(?:^|,)(?:file=|volume=)?([^,=]+)(?:,|\z)/)[0] // '';
}

# Returns the entries config, lines and volids of a guest. See list().
my sub read_config($file) {
    my (%config, @lines, %volids, $in_section);
    my @entries = (config => \%config, lines => \@lines, volids => \%volids);
    # The guest may have been moved or deleted meanwhile.
    open(my $handle, '<', $file) or return $!{ENOENT} ? @entries : die "cannot read $file: $!\n";
    while (defined(my $line = <$handle>)) {
        $in_section = 1 if $line =~ /^\[/;
        push @lines, $line =~ s/\n\z//r if !$in_section && $line =~ /\S/;
        my ($key, $value) = $line =~ /^([a-z][\w-]*):\s*(.*?)\s*$/ or next;
        $config{$key} = $value if !$in_section;
        $volids{ source($value) } = 1 if $key =~ $DRIVE_KEY || $key eq 'vmstate';
    }
    return @entries;
}

# Returns the guests of one node, or of all nodes, as hashes with the keys id, node, file, is_vm,
# is_local and these:
#
#   config  the current settings, without snapshots and pending changes
#   lines   the same part of the file as it is, including the notes
#   volids  the set of its volumes, including those of snapshots and pending changes. Unused disks
#           are left out, because 'qm disk rescan' adds any volume that has a matching name
sub list($node = '*') {
    my @guests;
    for my $file (glob("$NODES_DIR/$node/{qemu-server,lxc}/*.conf")) {
        my ($owner, $type, $id) = $file =~ m{/([^/]+)/([^/]+)/(\d+)\.conf\z} or next;
        push @guests, {
            id => $id,
            node => $owner,
            file => $file,
            is_vm => $type eq 'qemu-server',
            is_local => $owner eq PVE::INotify::nodename(),
            read_config($file),
        };
    }
    return @guests;
}

sub list_local() {
    return list(PVE::INotify::nodename());
}

# Returns whether a volume, given by its name or ID, is useless once Proxmox VE has freed it.
sub is_temporary($name) {
    return scalar($name =~ /(?:^|:)vm-\d+-(?:cloudinit|fleece-\d+|state-.+)\z/);
}

# Returns the volume IDs or paths of the disks that hold the guest's data, by keys such as scsi0.
sub disks($guest) {
    my $config = $guest->{config};
    my @keys = grep { $_ =~ $DRIVE_KEY && $config->{$_} !~ /(?:^|,)media=cdrom\b/ } keys %$config;
    my %disks = map { $_ => source($config->{$_}) } @keys;
    return { %disks{ grep { !is_temporary($disks{$_}) } @keys } };
}

# Returns whether the guest has the volume open while it runs.
sub uses($guest, $volid) {
    my $config = $guest->{config};
    my @keys = grep { /^(?:(?:ide|sata|scsi|virtio|tpmstate|mp)\d+|rootfs)\z/ } keys %$config;
    push @keys, 'efidisk0' if $config->{efidisk0} && ($config->{bios} // '') eq 'ovmf';
    return !!grep { $config->{$_} =~ /(?:^|,)(?:file=|volume=)?\Q$volid\E(?:,|\z)/ } @keys;
}

# Returns whether the guest is a VM whose QEMU runs on this node.
sub is_running_vm($guest) {
    return 0 if !$guest->{is_vm};
    require PVE::QemuServer::Helpers;
    return !!PVE::QemuServer::Helpers::vm_running_locally($guest->{id});
}

# Takes the lock under which Proxmox VE starts and changes a VM on this node. Returns the handle that
# holds it, or undef if another process does.
sub try_lock_vm($vmid) {
    mkdir($LOCK_DIR);
    my $file = "$LOCK_DIR/lock-$vmid.conf";
    open(my $handle, '>>', $file) or die "cannot open $file: $!\n";
    return flock($handle, LOCK_EX | LOCK_NB) ? $handle : undef;
}

1;
