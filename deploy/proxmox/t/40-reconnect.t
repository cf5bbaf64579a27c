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
