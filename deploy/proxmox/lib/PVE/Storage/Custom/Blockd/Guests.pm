package PVE::Storage::Custom::Blockd::Guests;

# Finds the guests that use a volume, and the Proxmox VE nodes that they belong to.
#
# The number in a volume's name is not enough: the Proxmox CSI plugin, for one, attaches volumes of
# the guest 9999 to other guests. The configuration files are read directly, because the modules
# that parse them depend on the storage layer.

use v5.36;

use PVE::INotify;

our $NODES_DIR = '/etc/pve/nodes';

# Returns the current settings in a configuration file, without snapshots and pending changes.
my sub read_config($file) {
    my %config;
    # The guest may have been moved or deleted meanwhile.
    open(my $handle, '<', $file) or return $!{ENOENT} ? {} : die "cannot read $file: $!\n";
    while (defined(my $line = <$handle>)) {
        last if $line =~ /^\[/;
        $config{$1} = $2 if $line =~ /^([a-z][\w-]*):\s*(.*?)\s*$/;
    }
    return \%config;
}

# Returns the guests of one node, or of all nodes, as hashes with the keys id, node, is_vm, is_local
# and config.
sub list($node = '*') {
    my @guests;
    for my $file (glob("$NODES_DIR/$node/{qemu-server,lxc}/*.conf")) {
        my ($owner, $type, $id) = $file =~ m{/([^/]+)/([^/]+)/(\d+)\.conf\z} or next;
        push @guests, {
            id => $id,
            node => $owner,
            is_vm => $type eq 'qemu-server',
            is_local => $owner eq PVE::INotify::nodename(),
            config => read_config($file),
        };
    }
    return @guests;
}

sub list_local() {
    return list(PVE::INotify::nodename());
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

1;
