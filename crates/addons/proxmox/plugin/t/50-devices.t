#!/usr/bin/perl -T

use v5.36;

use Test::More;

use TestCluster;
use TestVm;

plan(skip_all => 'mapping needs root') if $> != 0;

END { unmap_all() if $> == 0 }

subtest "a container's volume is mapped, grown, backed up and freed" => sub {
    my $disk = alloc(500);
    my $device = map_volume($disk);
    ok(-b $device, 'a block device');
    is(map_volume($disk), $device, 'mapped once');
    $PLUGIN->volume_resize($SCFG, $STORE, $disk, 8 * MIB, 0);
    ok(io($device, 'write -P 1 7M 4k'), 'the device has grown');

    $PLUGIN->volume_snapshot($SCFG, $STORE, $disk, 'vzdump');
    ok(io($device, 'write -P 2 7M 4k'));
    my $snapshot = map_volume($disk, 'vzdump');
    ok(io($snapshot, 'read -P 1 7M 4k'), 'the snapshot has a device of its own');
    {
        open(my $user, '<', $device) or die "$device: $!\n";
        like(error_of { deactivate($disk) }, qr/cannot unmap $disk.*E2404/, 'not while in use');
    }
    $PLUGIN->volume_snapshot_rollback($SCFG, $STORE, $disk, 'vzdump');
    ok(io(map_volume($disk), 'read -P 1 7M 4k'), 'a rollback leaves no outdated cache');
    free($disk);
    ok(!-l $device && !-l $snapshot, 'freeing unmaps both');
};

# These ask for a path through functions with the same names as in qemu-server 8.
sub get_path_and_format($disk) { return path($disk) }
sub print_drive_commandline_full($disk) { return get_path_and_format($disk) }
sub print_ovmf_drive_commandlines($disk) { return path($disk) }
sub pbs_live_restore($print, $disk) { return $print->($disk) }

sub ensure_ms_2023_cert_enrolled($disk) {
    activate($disk);
    my ($path) = get_path_and_format($disk);
    return run('dd', 'if=/dev/zero', "of=$path", qw(bs=4k count=1 conv=nocreat));
}

subtest 'an EFI disk has a device only while its certificates are enrolled' => sub {
    my $disk = alloc(510, undef, 528);
    ok(io(path($disk), 'write -P 1 0 8k'));
    ok(ensure_ms_2023_cert_enrolled($disk), 'a program without NBD can write to it');
    ok(!-l "$WORK_DIR/dev1/$disk", 'no device is left');
    ok(io(path($disk), 'read -P 0 0 4k', 'read -P 1 4k 4k'), 'the VM sees the change');
};

subtest 'a live restore with -drive uses a device until the VM stops' => sub {
    my $disk = alloc(511);
    configure_guest(1, 511, "lock: create\nscsi0: $STORE:$disk\n");
    like(pbs_live_restore(\&print_ovmf_drive_commandlines, $disk), qr/^nbd/, 'not for an EFI disk');
    my $device = pbs_live_restore(\&print_drive_commandline_full, $disk);
    # Version 8 builds the command line before it activates the volumes.
    activate($disk);
    my $options = "driver=raw,file.driver=raw,file.file.filename=$device";
    ok(run(qw(qemu-io --image-opts -c), 'write -P 1 0 4k', $options), 'QEMU opens it');
    deactivate($disk);
    ok(!-l $device, 'stopping unmaps it');
    ok(io(print_drive_commandline_full($disk), 'read -P 1 0 4k'), 'the next start finds the data');
};

subtest 'a container returns to a host that still has its old device' => sub {
    my $disk = alloc(501);
    local $SIG{__WARN__} = sub($warning) { like($warning, qr/will be fenced/) };
    my $pattern = 0;
    for my $node (1, 2, 1) {
        configure_guest($node, 501, "rootfs: $STORE:$disk,size=4M\n", 'lxc');
        on_node($node);
        my @requests = ("read -P $pattern 0 4k", 'write -P ' . ++$pattern . ' 0 4k');
        ok(io(map_volume($disk), @requests), "on host $node");
    }
};

subtest 'a VM with kernel devices grows and migrates' => sub {
    local $SCFG->{'blockd-kernel'} = 1;
    my $disk = alloc(502);
    configure_guest(1, 502, "scsi0: $STORE:$disk\n");
    my $source = TestVm->start(502, $disk, cache => { direct => \1 });
    ok(-b path($disk), 'activation maps it');
    $PLUGIN->volume_resize($SCFG, $STORE, $disk, 8 * MIB, 1);
    $source->qmp('block_resize', 'node-name' => 'disk', size => 8 * MIB);

    configure_guest(1, 502, "lock: migrate\nscsi0: $STORE:$disk\n");
    on_node(2);
    my $target = do {
        local $ENV{PVE_MIGRATED_FROM} = 'pve1';
        TestVm->start(502, $disk, cache => { direct => \1 });
    };
    ok($source->io('write -P 1 7M 4k'), 'the source runs beside the target');
    ok($target->io('read -P 1 7M 4k') && $target->io('write -P 2 7M 4k'), 'the target takes over');
    undef $source;
    on_node(1);
    deactivate($disk);
    ok(!-l path($disk), 'the source unmaps it');
    ok($target->io('write -P 3 7M 4k'), 'the target continues');
    configure_guest(2, 502, "scsi0: $STORE:$disk\n");
};

# Maps TPM state on node 2, for a VM that is migrating there from node 1.
my sub receive_tpm($state) {
    on_node(2);
    local $ENV{PVE_MIGRATED_FROM} = 'pve1';
    return map_volume($state);
}

for my $kernel (0, 1) {
    subtest "only the host of a VM writes its TPM state, with blockd-kernel $kernel" => sub {
        local $SCFG->{'blockd-kernel'} = $kernel;
        on_node(1);
        my $state = alloc(my $vmid = 503 + $kernel);
        configure_guest(1, $vmid, my $config = "lock: migrate\ntpmstate0: $STORE:$state,size=4M\n");
        my $source = map_volume($state);
        ok(io(receive_tpm($state), 'write -P 1 0 8k'), 'a target loads the state');
        is(holder($state), 'n1');
        ok(io($source, 'read -P 0 0 8k', 'write -P 2 0 8k'), 'the source resumes');

        my $target = receive_tpm($state);
        ok(io($target, 'read -P 2 0 8k', 'write -P 3 0 4k'), 'the next target starts afresh');
        configure_guest(2, $vmid, $config);
        ok(io($target, 'write -P 3 4k 4k'), 'the VM continues there');
        ok(io($source, 'write -P 4 0 8k'), 'the source saves its state as it exits');
        is(holder($state), 'n2');
        ok(io(PVE::Storage::Custom::Blockd::Qemu::path($state), 'read -P 3 0 8k'), 'without effect');
    };
}

subtest 'TPM state that a migration has copied is stored until its VM leaves again' => sub {
    my $state = alloc(505);
    configure_guest(1, 505, "lock: migrate\ntpmstate0: local:vm-505-disk-0\n");
    my $device = receive_tpm($state);
    ok(io($device, 'write -P 1 0 4k') && io(path($state), 'read -P 1 0 4k'), 'before it arrives');
    configure_guest(2, 505, "tpmstate0: $STORE:$state\n");
    ok(io($device, 'write -P 2 0 4k'));
    configure_guest(1, 505, "tpmstate0: $STORE:$state\n");
    ok(io($device, 'write -P 3 0 4k') && io(path($state), 'read -P 2 0 4k'), 'but not afterwards');

    my $other = alloc(507);
    ok(io(receive_tpm($other), 'write -P 1 0 4k'), 'a hook script maps the volume of another guest');
    ok(io(path($other), 'read -P 1 0 4k'), 'its writes are not held');
};

subtest 'the TPM device of a failed target is removed, but not while the VM may arrive' => sub {
    on_node(1);
    my $state = alloc(506);
    configure_guest(1, 506, "lock: migrate\ntpmstate0: $STORE:$state\n");
    my $source = map_volume($state);
    my $survives = sub($device) {
        PVE::Storage::Custom::Blockd::Leftovers::remove();
        return !!-b $device;
    };
    ok($survives->($source), 'the VM belongs to this host');
    my $target = receive_tpm($state);
    my $lock = PVE::Storage::Custom::Blockd::Guests::try_lock_vm(506);
    ok($survives->($target), 'the target is starting');
    undef $lock;
    my $vm = TestVm->start(506, alloc(506));
    # Another task must not remove the device either, whether or not it gets the volume.
    error_of { activate($state) };
    ok($survives->($target), 'the target waits for the state');
    undef $vm;
    ok(!$survives->($target), 'the target has died');
};

subtest 'the disks of a failed target are removed, but not a device that was mapped by hand' => sub {
    local $SCFG->{'blockd-kernel'} = 1;
    on_node(1);
    my ($disk, $other) = (alloc(508), alloc(508));
    configure_guest(1, 508, "lock: migrate\nscsi0: $STORE:$disk\n");
    my $source = TestVm->start(508, $disk, cache => { direct => \1 });
    on_node(2);
    ctl("volume attach --device $other", local => 1);
    {
        local $ENV{PVE_MIGRATED_FROM} = 'pve1';
        activate($disk);
    }
    ok(-b path($disk));
    PVE::Storage::Custom::Blockd::Leftovers::remove();
    ok(!-l path($disk) && -b path($other));
    ok($source->io('write 0 4k'), 'the source is not disturbed');
};

done_testing();
