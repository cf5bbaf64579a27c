package PVE::Storage::Custom::Blockd::Tpm;

# The devices that hold the TPM state of VMs.
#
# swtpm writes on both nodes of a live migration, whatever its outcome. Proxmox VE decides that
# outcome by moving the VM's configuration file, so each device writes to the volume only while its
# node has that file. See docs/design/proxmox.md#tpm-state.

use v5.36;

use PVE::INotify;

use PVE::Storage::Custom::Blockd::Device;
use PVE::Storage::Custom::Blockd::Guests;

# Returns the configuration file that the VM has while it belongs to this node.
sub owner_file($vmid) {
    my $node = PVE::INotify::nodename();
    return "$PVE::Storage::Custom::Blockd::Guests::NODES_DIR/$node/qemu-server/$vmid.conf";
}

my sub is_running($vmid) {
    return PVE::Storage::Custom::Blockd::Guests::is_running_vm({ id => $vmid, is_vm => 1 });
}

# Returns the ID of the VM on $node that has the volume as its TPM state.
my sub find_vm($volid, $node) {
    my @ids = map { $_->{id} } grep {
        PVE::Storage::Custom::Blockd::Guests::source($_->{config}->{tpmstate0} // '') eq $volid
    } PVE::Storage::Custom::Blockd::Guests::list($node);
    die "blockd: cannot use $volid: it is the TPM state of the VMs "
        . join(' and ', sort @ids)
        . "; fix: detach it from all but one of them\n"
        if @ids > 1;
    return $ids[0];
}

# The variable alone proves nothing, because the programs that a hook script starts inherit it.
my sub is_incoming_with_tpm($vmid) {
    my $source = $ENV{PVE_MIGRATED_FROM} or return 0;
    return !!grep { $_->{id} == $vmid && $_->{config}->{tpmstate0} }
        PVE::Storage::Custom::Blockd::Guests::list($source);
}

# Returns the owner file if the volume is the TPM state of a VM that this process is receiving by
# live migration, and otherwise undef.
sub incoming_owner_file($volid) {
    my $vmid = $ENV{PVE_MIGRATED_FROM} && find_vm($volid, $ENV{PVE_MIGRATED_FROM});
    return $vmid ? owner_file($vmid) : undef;
}

# Returns the path of the device for swtpm, or undef if the volume is not TPM state. $named_vmid is
# the guest in the volume's name.
sub create_device($volid, $volume, $named_vmid) {
    my $file = incoming_owner_file($volid);
    my $is_copy;
    if (!$file) {
        my $vmid = find_vm($volid, PVE::INotify::nodename());
        # No configuration names the copy that a migration has made of local TPM state. But
        # qemu-server maps no other kind of volume.
        $is_copy = !$vmid && is_incoming_with_tpm($named_vmid);
        $vmid = $named_vmid if $is_copy;
        return undef if !$vmid;
        $file = owner_file($vmid);
        # An earlier device may have no owner file, or hold outdated writes.
        PVE::Storage::Custom::Blockd::Device::remove($volume) if !is_running($vmid);
    }
    return PVE::Storage::Custom::Blockd::Device::create($volume, $file, $is_copy);
}

1;
