package PVE::Storage::Custom::Blockd::Device;

# Kernel block devices, for containers, TPM state and storages with the option blockd-kernel.
#
# An export is a volume or VOLUME@SNAPSHOT.

use v5.36;

use PVE::Storage::Custom::Blockd::Blockctl qw(blockctl);

use constant {
    MAPPING_FAILED => 'E2403',
    DEVICE_IN_USE => 'E2404',
};

our $LINK_DIR = '/dev/blockd';

sub path($export) {
    return "$LINK_DIR/$export";
}

# Returns the devices of this node, as blockctl describes them.
sub list() {
    my $list = blockctl('list the devices', [qw(volume attach --device --list)], local => 1);
    return $list->{mappings}->@*;
}

# Unmaps the export if it is mapped. Dies if the device is in use.
sub remove($export, %options) {
    blockctl("unmap $export", [qw(volume detach --device), $export], local => 1, missing_ok => 1, %options);
    return;
}

sub remove_if_unused($export) {
    return remove($export, tolerate => [DEVICE_IN_USE]);
}

# Unmaps the volume and all its snapshots.
sub remove_all($volume) {
    remove($_) for grep { /^\Q$volume\E(?:\@|\z)/ } map { $_->{name} } list();
    return;
}

# Maps the export unless it is mapped, and returns the path of its device. With $owner_file, the
# device writes to the volume only while that file exists, and with $is_first_owner also before.
sub create($export, $owner_file = undef, $is_first_owner = 0) {
    # Without --no-scan, the host would activate the LVM volumes and RAID arrays of its guests.
    my @options = ('--no-scan', $owner_file ? "--owner-file=$owner_file" : ());
    push @options, '--first-owner' if $is_first_owner;
    my @map = ("map $export", [qw(volume attach --device), $export, @options], local => 1);
    if (!blockctl(@map, tolerate => [MAPPING_FAILED])) {
        # The device is left over from before the guest ran on another node.
        remove($export);
        blockctl(@map);
    }
    return path($export);
}

1;
