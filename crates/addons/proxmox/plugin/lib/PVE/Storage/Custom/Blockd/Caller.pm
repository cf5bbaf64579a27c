package PVE::Storage::Custom::Blockd::Caller;

# Finds out from the call stack which form of a path qemu-server needs. No form suits every use, and
# the storage API does not say what a path is for. The names have no packages, because those differ
# between qemu-server 8 and 9.

use v5.36;

use List::Util qw(any first);

# These give a path to a running VM as a file name, with drive-mirror or blockdev-change-medium.
our %OPENS_BY_MONITOR = map { $_ => 1 }
    qw(qemu_drive_mirror change_medium vmconfig_update_disk vmconfig_update_cloudinit_drive);

# In version 8, this gives the path of an EFI disk to virt-fw-vars, which opens only files.
our %OPENS_AS_FILE = (ensure_ms_2023_cert_enrolled => 1);

# These start a VM with "-drive file.file.filename=", for which QEMU accepts no URI.
our %RESTORES_LIVE = map { $_ => 1 } qw(pbs_live_restore live_import_from_files);

# These only pass a path on to their caller.
my %FORWARDS_PATH = map { $_ => 1 } '(eval)', qw(path get_iso_path get_path_and_format);

# Returns uri, json, device or temporary-device.
sub path_form() {
    my @stack;
    while (defined(my $function = (caller(@stack + 1))[3])) {
        push @stack, $function =~ s/.*:://r;
    }
    # Only the nearest one counts, because vmconfig_update_disk also hot-plugs disks, with a URI.
    my $user = (first { !$FORWARDS_PATH{$_} } @stack) // '';
    return 'json' if $OPENS_BY_MONITOR{$user};
    return 'temporary-device' if $OPENS_AS_FILE{$user};
    return 'device' if $user eq 'print_drive_commandline_full' && any { $RESTORES_LIVE{$_} } @stack;
    return 'uri';
}

1;
