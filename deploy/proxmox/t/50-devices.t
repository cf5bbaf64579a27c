#!/usr/bin/perl -T

use v5.36;

use Test::More;

use TestCluster;
use TestVm;

plan(skip_all => 'mapping needs root') if $> != 0;

END {
    for my $node (1, 2) {
        on_node($node);
        ctl("volume detach --device $_->{name} --disconnect", local => 1)
            for $> == 0 ? ctl('volume attach --device --list', local => 1)->{mappings}->@* : ();
    }
}

my sub map_volume($volname, $snapname = undef) {
    activate($volname, $snapname);
    return $PLUGIN->map_volume($STORE, $SCFG, $volname, $snapname);
}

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
};

done_testing();
