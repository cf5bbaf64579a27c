package PVE::Storage::Custom::Blockd::BlockSize;

# Announces physical blocks of 4 KiB for the disks that were created empty on a blockd storage. See
# docs/design/proxmox.md#block-sizes.
#
# Proxmox VE has no option for the block size, and drops a disk with an option that it does not know.
# Such a disk therefore gets a *mark*, which is the pair of options "shared=0,snapshot=0". Both only
# repeat a default. The size depends on the mark alone, so it follows the disk wherever Proxmox VE
# copies its setting, and both ends of a migration agree on it without asking blockd.
#
# The storage API reaches neither the setting nor the device, so this module wraps three functions
# of qemu-server. A wrapper changes nothing if it does not recognize its arguments.

use v5.36;

use List::Util qw(all any first);

use PVE::Storage::Custom::Blockd::Blockctl qw(blockctl);
use PVE::Storage::Custom::Blockd::Guests;
use PVE::Storage::Custom::Blockd::Wrap qw(wrap);

use constant {
    PHYSICAL_BYTES => 4096,
    # Remembers the mark of a detached disk, for which Proxmox VE keeps no options.
    LABEL => 'pve.physical',
    # Seconds. The API daemon waits for the label.
    LABEL_TIMEOUT => 10,
};

my @MARK = qw(shared snapshot);

my sub has_mark($drive) {
    return all { ($drive->{$_} // '') =~ /\A(?:0|off|no|false)\z/i } @MARK;
}

# Returns whether a disk's setting, such as the value of scsi0, has the mark.
sub is_marked($setting) {
    return has_mark({ $setting =~ /(?:^|,)(\w+)=([^,]*)/g });
}

# Returns whether an existing volume has had the mark so far.
my sub was_marked($volid) {
    for my $guest (PVE::Storage::Custom::Blockd::Guests::list_local()) {
        my $disks = PVE::Storage::Custom::Blockd::Guests::disks($guest);
        my $key = first { $disks->{$_} eq $volid } sort keys %$disks;
        return is_marked($guest->{config}->{$key}) if $key;
    }
    my ($storeid, $volname) = $volid =~ /\A([^:]+):((?:vm|base)-.+)\z/ or return 0;
    my $prefix = PVE::Storage::Custom::BlockdPlugin->prefixes()->{$storeid} // return 0;
    # An outage fails the request, because a guess could change the disk's size for good.
    my $shown = blockctl(
        "get the block size of volume $prefix$volname",
        [qw(volume show), "$prefix$volname", '--chunks=0'],
        missing_ok => 1,
        timeout => LABEL_TIMEOUT,
    );
    return $shown && $shown->{labels}->{ +LABEL };
}

my sub needs_mark($drive) {
    return 0 if ($drive->{interface} // '') !~ /\A(?:ide|sata|scsi|virtio)\z/;
    return 0 if ($drive->{media} // 'disk') ne 'disk' || !defined($drive->{file});
    # A request with one of the options has decided for itself.
    return 0 if any { defined($drive->{$_}) } @MARK;
    return was_marked($drive->{'import-from'}) if defined($drive->{'import-from'});
    # STORAGE:GIB asks for a new disk.
    my ($storeid) = $drive->{file} =~ /\A([^:]+):[0-9.]+\z/ or return was_marked($drive->{file});
    return defined(PVE::Storage::Custom::BlockdPlugin->prefixes()->{$storeid});
}

# Wraps parse_drive(). The API sets $is_request when it parses the disks of a request to create or
# change a VM, and then replaces each setting with the result.
my sub mark_requested_disk($original, @arguments) {
    my (undef, undef, $is_request) = @arguments;
    return $original->(@arguments) if !$is_request;
    my $drive = $original->(@arguments) // return;
    if (ref($drive) eq 'HASH' && needs_mark($drive)) {
        $drive->{$_} = 0 for @MARK;
    }
    return $drive;
}

# Wraps print_drivedevice_full(), which describes a disk's device for a start and for hot-plugging.
my sub add_size_to_device($original, @arguments) {
    my $device = $original->(@arguments);
    my $drive = first { ref($_) eq 'HASH' && $_->{interface} } @arguments;
    return $device if !$drive || !has_mark($drive);
    # QEMU would not start with this property on scsi-generic, for example.
    return $device if ($device // '') !~ /\A(?:virtio-blk-pci|scsi-hd|ide-hd),/;
    return $device if $device =~ /,(?:physical|logical)_block_size=/;
    return "$device,physical_block_size=" . PHYSICAL_BYTES;
}

# Wraps vmconfig_update_disk(), which applies a setting to a running VM. A changed mark must stay
# pending until the VM stops, or the next migration would change the size under the guest.
my sub defer_changed_mark($original, @arguments) {
    my (undef, $config, undef, undef, $key, $new) = @arguments;
    my $old = ref($config) eq 'HASH' && $key && $config->{$key};
    if ($old && $new) {
        my ($old_volid, $new_volid) = map { PVE::Storage::Custom::Blockd::Guests::source($_) } $old, $new;
        die "skip\n" if $old_volid eq $new_volid && (is_marked($old) xor is_marked($new));
    }
    return $original->(@arguments);
}

# Wraps the functions, if this program has loaded qemu-server.
sub install() {
    # A disk that was marked without any effect would change its size after an upgrade of blockd.
    wrap(print_drivedevice_full => \&add_size_to_device) or return;
    wrap(parse_drive => \&mark_requested_disk);
    wrap(vmconfig_update_disk => \&defer_changed_mark);
    return;
}

# qemu-server loads the storage plugins before it defines its functions, so this has to wait until
# the program is compiled. A program that loads them later gets the wrappers from activate_storage().
{
    no warnings 'void';
    INIT { install() }
}

1;
