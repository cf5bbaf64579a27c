package PVE::Storage::Custom::Blockd::QueueLimits;

# Limits what a guest may queue on a SCSI disk, so that its commits overtake its own writeback. See
# docs/design/proxmox.md#queue-limits.
#
# The guest sees the limits, so they must stay the same until its VM stops. They therefore depend
# only on a *mark* in the disk's setting, the option "scsiblock=0", which repeats a default. Both
# ends of a migration read the mark, and so does a VM that resumes. It is set when the VM boots.

use v5.36;

use List::Util qw(all any first);

use PVE::Storage::Custom::Blockd::Blockctl qw(blockctl);
use PVE::Storage::Custom::Blockd::Guests;
use PVE::Storage::Custom::Blockd::Wrap qw(wrap);

use constant {
    # QEMU's NBD client has up to 16 requests in flight. With that many, a commit waited for 8.5 MiB.
    COMMANDS => 14,
    # Bytes. With both limits, at most 3.5 MiB are in flight.
    REQUEST_BYTES => 256 << 10,
    # The feature level that shows that every host has a plugin which knows the mark.
    LEVEL => 15,
    # Seconds. A start waits for the level only if a disk is to be marked.
    LEVEL_TIMEOUT => 10,
};

my $MARK = qr/,scsiblock=0(?=,|\z)/;
# With this type of controller, each disk has its own.
my $CONTROLLER = qr/\Avirtio-scsi-pci,id=virtioscsi([0-9]+)(?:,|\z)/;

my sub is_marked($setting) {
    return scalar(($setting // '') =~ $MARK);
}

my sub has_mark($drive) {
    return ref($drive) eq 'HASH' && ($drive->{interface} // '') eq 'scsi' && ($drive->{scsiblock} // '') eq '0';
}

# An administrator chooses kernel devices for their deeper queues.
my sub needs_limits($storages, $setting) {
    my ($storeid) = PVE::Storage::Custom::Blockd::Guests::source($setting) =~ /\A([^:]+):/ or return 0;
    my $storage = $storages->{ids}->{$storeid} // return 0;
    return $storage->{type} eq 'blockd' && !$storage->{'blockd-kernel'} && $setting !~ /,media=cdrom\b/;
}

my sub all_hosts_know_mark() {
    my $versions = eval { blockctl('get the feature level', [qw(host list --versions)], timeout => LEVEL_TIMEOUT) };
    return $versions && $versions->{level} >= LEVEL;
}

# Marks the disks that need the limits, and removes the mark from those that have left blockd.
# Returns whether anything has changed.
my sub update_marks($storages, $config) {
    my ($is_changed, $may_mark);
    # The start is about to apply the pending settings.
    for my $section ($config, $config->{pending} // {}) {
        for my $setting (@$section{ grep { /\Ascsi[0-9]+\z/ } keys %$section }) {
            if (!needs_limits($storages, $setting)) {
                $is_changed = 1 if $setting =~ s/$MARK//;
            } elsif ($setting !~ /,scsiblock=/ && ($may_mark //= !!all_hosts_know_mark())) {
                $setting .= ',scsiblock=0';
                $is_changed = 1;
            }
        }
    }
    return $is_changed;
}

# Wraps vm_start_nolock(). Only a VM that boots may get other marks.
my sub mark_at_boot($original, @arguments) {
    my ($storages, $vmid, $config, $options, $migration) = @arguments;
    if (all { ref($_) eq 'HASH' } $storages, $config, $options //= {}, $migration //= {}) {
        my $continues = any { $_ } $options->@{qw(statefile resume)}, $migration->{migratedfrom}, $config->{vmstate};
        if (!$continues && !$config->{template} && update_marks($storages, $config)) {
            PVE::QemuConfig->write_config($vmid, $config);
        }
    }
    return $original->(@arguments);
}

# Wraps config_to_command(), which describes the controllers for a start.
my sub limit_controllers($original, @arguments) {
    my (undef, undef, $config) = @arguments;
    my @result = wantarray ? $original->(@arguments) : scalar($original->(@arguments));
    if (ref($config) eq 'HASH' && ref($result[0]) eq 'ARRAY') {
        for my $argument ($result[0]->@*) {
            my ($index) = $argument =~ $CONTROLLER or next;
            $argument .= ',cmd_per_lun=' . COMMANDS if is_marked($config->{"scsi$index"});
        }
    }
    return wantarray ? @result : $result[0];
}

# The disk for which a device is being hot-plugged.
our $PLUGGED;

# Wraps vm_deviceplug(), which passes only the description of a controller on.
my sub note_plugged_disk($original, @arguments) {
    local $PLUGGED = $arguments[4];
    return $original->(@arguments);
}

# Wraps qemu_deviceadd().
my sub limit_plugged_controller($original, @arguments) {
    $arguments[1] .= ',cmd_per_lun=' . COMMANDS if has_mark($PLUGGED) && ($arguments[1] // '') =~ $CONTROLLER;
    return $original->(@arguments);
}

# Wraps print_drivedevice_full(), which describes a disk's device for a start and for hot-plugging.
my sub limit_device($original, @arguments) {
    my $device = $original->(@arguments);
    return $device if !any { has_mark($_) } @arguments;
    return $device if ($device // '') !~ /\Ascsi-hd,/ || $device =~ /,max_io_size=/;
    return "$device,max_io_size=" . REQUEST_BYTES;
}

# Wraps parse_drive(). A request that replaces the setting of a disk keeps its mark, or else the
# change would have to stay pending.
my sub keep_mark($original, @arguments) {
    my ($key, undef, $is_request) = @arguments;
    return $original->(@arguments) if !$is_request || $key !~ /\Ascsi/;
    my $drive = $original->(@arguments) // return;
    return $drive if ref($drive) ne 'HASH' || defined($drive->{scsiblock});

    my @settings = map { $_->{config}->{$key} // () } PVE::Storage::Custom::Blockd::Guests::list_local();
    my $present = first { PVE::Storage::Custom::Blockd::Guests::source($_) eq ($drive->{file} // '') } @settings;
    $drive->{scsiblock} = 0 if is_marked($present);
    return $drive;
}

# Wraps vmconfig_update_disk(), which applies a setting to a running VM. A changed mark must stay
# pending until the VM stops.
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
    # A disk is marked only if the mark has its whole effect.
    wrap(print_drivedevice_full => \&limit_device) or return;
    wrap(config_to_command => \&limit_controllers) or return;
    wrap(qemu_deviceadd => \&limit_plugged_controller) or return;
    wrap(vm_deviceplug => \&note_plugged_disk) or return;
    wrap(vmconfig_update_disk => \&defer_changed_mark) or return;
    wrap(parse_drive => \&keep_mark);
    wrap(vm_start_nolock => \&mark_at_boot);
    return;
}

# As in BlockSize.pm, this has to wait until the program is compiled.
{
    no warnings 'void';
    INIT { install() }
}

1;
