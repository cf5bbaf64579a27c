#!/usr/bin/perl -T

use v5.36;

use Test::More;

use TestCluster;
use TestVm;

my sub snapshot($volname, $name) { $PLUGIN->volume_snapshot($SCFG, $STORE, $volname, $name) }
my sub rollback(@args) { $PLUGIN->volume_snapshot_rollback($SCFG, $STORE, @args) }
my sub snapshots($volname) { $PLUGIN->volume_snapshot_info($SCFG, $STORE, $volname) }
my sub clone($volname, $vmid, @name) { $PLUGIN->clone_image($SCFG, $STORE, $volname, $vmid, @name) }

subtest 'snapshots of a running VM, and a rollback right after it has stopped' => sub {
    my $disk = alloc(200);
    my $vm = TestVm->start(200, $disk);
    for my $pattern (1, 2) {
        $vm->io("write -P $pattern 0 64k");
        snapshot($disk, "s$pattern");
    }
    like(error_of { rollback($disk, 's1') }, qr/$disk.*E1203/, 'not while it runs');
    undef $vm;
    rollback($disk, 's1');
    ok(io(path($disk), 'read -P 1 0 64k'), 'rolled back');

    $PLUGIN->rename_snapshot($SCFG, $STORE, $disk, 's2', 'newer');
    is_deeply([sort keys snapshots($disk)->%*], [qw(newer s1)], 'no snapshot is lost or added');
    is(snapshots($disk)->{s1}->{'virtual-size'}, 4 * MIB);
    like(error_of { $PLUGIN->volume_rollback_is_possible($SCFG, $STORE, $disk, 's2') }, qr/E1007/);
    $PLUGIN->volume_snapshot_delete($SCFG, $STORE, $disk, 's1', 0);
    is_deeply([keys snapshots($disk)->%*], ['newer'], 'deleted');
    is_deeply(snapshots('vm-200-none'), {}, 'a missing volume has none');
};

subtest 'clones from a snapshot, while the VM runs on another host' => sub {
    my $vm = TestVm->start(200, 'vm-200-disk-0');
    on_node(2);
    activate('vm-200-disk-0', 'newer');
    my ($source, $full) = (path('vm-200-disk-0', 'newer'), path(alloc(201)));
    ok(run(qw(qemu-img convert -n -f raw -O raw), $source, $full), 'copied');
    ok(io($full, 'read -P 2 0 64k'), 'full clone');
    ok(io(path(clone('vm-200-disk-0', 201, 'newer')), 'read -P 2 0 64k'), 'linked clone');
    like(error_of { clone('vm-200-disk-0', 201) }, qr/neither a template nor a snapshot/);
    on_node(1);
};

subtest 'a template and its linked clones' => sub {
    my $disk = alloc(210);
    # An earlier conversion has failed after its first step.
    snapshot($disk, '__base__');
    TestVm->start(210, $disk)->io('write -P 5 0 64k');
    my $base = $PLUGIN->create_base($STORE, $SCFG, $disk);
    is($base, 'base-210-disk-0');
    is(alloc(210), 'vm-210-disk-1', 'its number stays in use');
    ok($PLUGIN->volume_has_feature($SCFG, 'clone', $STORE, $base), 'it can be cloned');
    ok(!io(path($base), 'write 0 4k'), 'it is read-only');
    like(error_of { $PLUGIN->volume_resize($SCFG, $STORE, $base, 8 * MIB, 0) }, qr/read-only/);

    my @readers = map { on_node($_); TestVm->start(210, $base, 'read-only' => \1) } 2, 1;
    ok($_->io('read -P 5 0 64k'), 'several hosts read it at once') for @readers;
    @readers = ();

    my ($first, $second) = map { clone($base, $_) } 211, 212;
    ok(io(path($first), 'read -P 5 0 64k', 'write -P 6 0 64k'), 'a clone is writable');
    free($first);
    free($base);
    ok(io(path($second), 'read -P 5 0 64k'), 'a clone outlives its template');
};

done_testing();
