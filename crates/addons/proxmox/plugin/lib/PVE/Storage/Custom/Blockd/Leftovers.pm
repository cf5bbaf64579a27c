package PVE::Storage::Custom::Blockd::Leftovers;

# Removes the devices of VMs that are on other nodes. Proxmox VE leaves them behind if the source of
# a migration cannot reach the target. Each would get its volume as soon as the VM lets go of it.
#
# A device that an administrator has mapped must stay. The device of a TPM names its VM by its owner
# file, and that of an incoming disk has a marker file.

use v5.36;

use File::Path qw(make_path);

use PVE::Storage::Custom::Blockd::Device;
use PVE::Storage::Custom::Blockd::Guests;
use PVE::Storage::Custom::Blockd::State;
use PVE::Storage::Custom::Blockd::Tpm;

my sub marker_dir() {
    return "$PVE::Storage::Custom::Blockd::State::LOCAL_DIR/incoming";
}

# Records that the volume is about to be mapped for a VM that is migrating here.
sub mark($vmid, $volume) {
    make_path(marker_dir());
    my $marker = marker_dir() . "/$vmid+" . $volume =~ tr{/}{+}r;
    open(my $handle, '>', $marker) or die "blockd: cannot create $marker: $!\n";
    return;
}

my sub settle($vmid, $volume, $marker = undef) {
    my $has_arrived = sub { -e PVE::Storage::Custom::Blockd::Tpm::owner_file($vmid) };
    # A running VM must not compete with this service for its lock.
    return if !$marker && $has_arrived->();
    # The devices of an incoming VM look unused until QEMU starts, and that of its TPM even longer.
    my $lock = PVE::Storage::Custom::Blockd::Guests::try_lock_vm($vmid) or return;
    if (!$has_arrived->()) {
        return if PVE::Storage::Custom::Blockd::Guests::is_running_vm({ id => $vmid, is_vm => 1 });
        PVE::Storage::Custom::Blockd::Device::remove($volume);
    }
    unlink($marker) if $marker;
    return;
}

sub remove() {
    my @candidates;
    for my $device (PVE::Storage::Custom::Blockd::Device::list()) {
        my ($vmid) = ($device->{owner_file} // '') =~ m{/qemu-server/([0-9]+)\.conf\z} or next;
        push @candidates, [$vmid, $device->{name}];
    }
    for my $path (glob(marker_dir() . '/*')) {
        my ($marker, $vmid, $name) = $path =~ m{\A(.*/([0-9]+)\+([^/]+))\z} or next;
        push @candidates, [$vmid, $name =~ tr{+}{/}r, $marker];
    }
    my $failures = '';
    for my $candidate (@candidates) {
        eval { settle(@$candidate); 1 } or $failures .= $@;
    }
    die $failures if $failures;
    return;
}

1;
