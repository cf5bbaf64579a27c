#!/usr/bin/perl -T

use v5.36;

use Test::More;

use TestCluster;
use TestVm;

my sub start_vm($vmid, %options) {
    my $disk = alloc($vmid);
    configure_guest(1, $vmid, "scsi0: $STORE:$disk\n");
    return (TestVm->start($vmid, $disk, %options), $disk);
}

# These ask for a path through functions with the same names as in qemu-server.
sub get_iso_path($disk) { return path($disk) }
sub get_path_and_format($disk) { return get_iso_path($disk) }
sub print_drive_commandline_full($disk) { return get_path_and_format($disk) }
sub qemu_drive_mirror($disk) { return path($disk) }
sub change_medium($disk) { return get_path_and_format($disk) }
sub vmconfig_update_cloudinit_drive($disk) { return get_path_and_format($disk) }

sub vmconfig_update_disk($disk, $is_cdrom) {
    return $is_cdrom ? get_path_and_format($disk) : print_drive_commandline_full($disk);
}

# Starts a VM whose node "guest" is a local disk that begins with sevens, and moves it to a new
# volume with drive-mirror. $filter precedes the path of the target.
my sub start_vm_and_move($vmid, $filter) {
    my ($vm) = start_vm($vmid);
    my $image = "$WORK_DIR/$vmid.raw";
    run(qw(qemu-img create -f raw), $image, 4 * MIB);
    io($image, 'write -P 7 0 64k');
    # Like a guest's device, this node keeps the target open after the job.
    my %guest = (driver => 'copy-on-read', 'node-name' => 'guest');
    my %local = (driver => 'file', filename => $image, 'node-name' => 'local');
    $vm->qmp('blockdev-add', %guest, file => \%local);

    my $disk = alloc($vmid);
    activate($disk);
    my %source = (device => 'guest', replaces => 'local', sync => 'full');
    my %target = (target => $filter . qemu_drive_mirror($disk), format => 'raw', mode => 'existing');
    $vm->qmp('drive-mirror', 'job-id' => 'move', 'node-name' => 'target', %source, %target);
    wait_until('the mirror is ready', sub { $vm->qmp('query-block-jobs')->[0]->{ready} });
    $vm->qmp('job-complete', id => 'move');
    wait_until('the mirror has ended', sub { !$vm->qmp('query-block-jobs')->@* });
    configure_guest(1, $vmid, "scsi1: $STORE:$disk\n");
    return ($vm, $disk);
}

subtest 'only a path for the monitor is JSON' => sub {
    my $disk = 'vm-405-cloudinit';
    my $json = qr/^json:.*"reconnect-delay":3600/;
    like(change_medium($disk), $json, 'a new medium in version 9');
    like(vmconfig_update_disk($disk, 1), $json, 'a new medium in version 8');
    like(vmconfig_update_cloudinit_drive($disk), $json, 'new cloud-init data in version 8');
    like(vmconfig_update_disk($disk, 0), qr/^nbd\+unix:/, 'a hot-plugged disk');
    local $SCFG->{'blockd-kernel'} = 1;
    is(qemu_drive_mirror($disk), "$WORK_DIR/dev1/$disk", 'a kernel device');
};

subtest 'disks that were moved online survive a restart of blockd, and grow' => sub {
    # Only Proxmox's QEMU has the filter zeroinit. blkdebug opens the rest of its name likewise.
    my @moved = ([start_vm_and_move(406, '')], [start_vm_and_move(407, 'blkdebug::')]);
    ctl('dev kill n1');
    ctl('dev start n1');
    for my $moved (@moved) {
        my ($vm, $disk) = @$moved;
        ok($vm->io('write -P 8 64k 4k', 'guest'), 'the first request succeeds');
        ok(io(path($disk), 'read -P 7 0 64k', 'read -P 8 64k 4k'), 'the volume has all data');
        is(error_of { $PLUGIN->volume_resize($SCFG, $STORE, $disk, 8 * MIB, 1) }, 'no error');
    }
};

subtest 'the disk of an idle VM grows' => sub {
    my ($vm, $disk) = start_vm(400);
    for my $mib (8, 16) {
        $PLUGIN->volume_resize($SCFG, $STORE, $disk, $mib * MIB, 1);
        $vm->qmp('block_resize', 'node-name' => 'disk', size => $mib * MIB);
    }
    ok($vm->io('write 15M 1M'), 'the new space is usable');
};

subtest 'a disk that would not reconnect is not resized' => sub {
    my ($vm, $disk) = start_vm(401, 'node-name' => undef, 'reconnect-delay' => undef);
    my $error = error_of { $PLUGIN->volume_resize($SCFG, $STORE, $disk, 8 * MIB, 1) };
    like($error, qr/migrate or reboot the VM first/);
    is(scalar($PLUGIN->volume_size_info($SCFG, $STORE, $disk)), 4 * MIB);
    ok($vm->io('write 0 4k'), 'the VM is not disturbed');
};

subtest 'VMs survive a restart of blockd, and migrate once they have reconnected' => sub {
    my ($vm, $disk) = start_vm(402);
    my ($incoming, $incoming_disk) = start_vm(403);
    $incoming->{status} = 'inmigrate';

    # -drive splits the path like this.
    my $legacy_disk = alloc(404);
    my ($file, $options) = split(/,/, path($legacy_disk), 2);
    open(my $legacy, '|-', 'qemu-io >/dev/null') or die "qemu-io: $!\n";
    $legacy->printflush("open -o driver=raw,$options $file\n");
    wait_until('qemu-io has connected', sub { holder($legacy_disk) });

    ctl('dev kill n1');
    ctl('dev start n1');
    print $legacy "write -P 4 0 4k\n";
    ok(close($legacy), 'the path alone makes QEMU reconnect');

    configure_guest(1, 402, "lock: migrate\nscsi0: $STORE:$disk\n");
    on_node(2);
    local $ENV{PVE_MIGRATED_FROM} = 'pve1';
    like(error_of { activate($disk) }, qr/$disk is not attached.*on pve1.*blockd-pve-reconnect/);

    on_node(1);
    is_deeply([PVE::Storage::Custom::Blockd::Qemu::reconnect_all()], [], 'no failures');
    my $open = PVE::Storage::Custom::Blockd::Blockctl::local_node()->{open};
    ok($open->{$disk}, 'the idle disk is attached again');
    ok(!$open->{$incoming_disk}, 'an incoming VM is left alone');
    on_node(2);
    ok(TestVm->start(402, $disk)->io('write 0 4k'), 'the VM migrates');
};

done_testing();
