#!/usr/bin/perl -T

use v5.36;

use Test::More;

use TestCluster;
use TestVm;

# Starts the target VM of a live migration on node $to.
my sub receive($from, $to, $vmid, $disk) {
    configure_guest($from, $vmid, "lock: migrate\nscsi0: $STORE:$disk,size=4M\n");
    on_node($to);
    local $ENV{PVE_MIGRATED_FROM} = "pve$from";
    return TestVm->start($vmid, $disk);
}

my sub has_permit($disk) {
    return defined(ctl("volume show $disk")->{migration});
}

subtest 'a VM migrates to another host and back' => sub {
    my $disk = alloc(300);
    my $vm = TestVm->start(300, $disk);
    $vm->io('write -P 1 0 4k');
    for my $step ([1, 2], [2, 1]) {
        my ($from, $to) = @$step;
        my $target = receive($from, $to, 300, $disk);
        ok($vm->io("write -P $from 4k 4k"), 'the source runs beside the target');
        configure_guest($to, 300, "scsi0: $STORE:$disk\n");
        activate($disk);
        ok(!has_permit($disk), 'an activation before the first write fences nothing');
        ok($target->io("read -P $from 4k 4k"), 'the target has the last write');

        $vm = $target;
        on_node($from);
        deactivate($disk);
        ok($vm->io('write -P 9 8k 4k'), 'the target outlives the source');
        is(holder($disk), "n$to");
    }
};

subtest 'a migration whose target does not start leaves no permission behind' => sub {
    on_node(1);
    my $vm = TestVm->start(301, my $disk = alloc(301));
    configure_guest(1, 301, "lock: migrate\nvirtio0: $STORE:$disk\n");
    on_node(2);
    local $ENV{PVE_MIGRATED_FROM} = 'pve1';
    activate($disk);
    ok(has_permit($disk));
    deactivate($disk);
    ok(!has_permit($disk));

    activate($disk);
    delete($ENV{PVE_MIGRATED_FROM});
    configure_guest(1, 301, "virtio0: $STORE:$disk\n");
    on_node(3);
    deactivate($disk);
    ok(has_permit($disk), 'a third host leaves it alone');
    on_node(2);
    deactivate($disk);
    ok(!has_permit($disk), 'qm stop --migratedfrom withdraws it');
};

subtest 'a VM that starts on the target of an abandoned migration withdraws its permission' => sub {
    on_node(1);
    my $vm = TestVm->start(307, my $disk = alloc(307));
    ctl("volume migrate $disk --to n2");
    undef $vm;
    wait_until('the volume is detached', sub { !holder($disk) });
    ok(has_permit($disk));
    configure_guest(2, 307, "scsi0: $STORE:$disk\n");
    on_node(2);
    activate($disk);
    ok(!has_permit($disk));
};

subtest 'a migration accepts volumes that the source does not have open' => sub {
    my ($efi, $copy) = (alloc(302), alloc(302));
    configure_guest(1, 302, "efidisk0: $STORE:$efi\nlock: migrate\nscsi0: local:vm-302-disk-0\n");
    local $ENV{PVE_MIGRATED_FROM} = 'pve1';
    is(error_of { activate($efi) }, 'no error', 'the EFI disk of a VM with SeaBIOS');
    is(error_of { activate($copy) }, 'no error', 'the copy of a local disk');
    configure_guest(1, 302, "bios: ovmf\nefidisk0: $STORE:$efi\nlock: migrate\n");
    like(error_of { activate($efi) }, qr/not attached on the source/, 'but not a disk in use');
};

subtest 'only the host of a running VM can activate its disk' => sub {
    on_node(1);
    my $vm = TestVm->start(303, my $disk = alloc(303));
    configure_guest(1, 303, "scsi0: $STORE:$disk\n");
    activate($disk);
    ok(io(path($disk), 'read 0 4k'), 'for a backup or a clone');
    deactivate($disk);
    configure_guest(1, 304, "scsi0: $STORE:$disk\n");
    like(error_of { activate($disk) }, qr/guests 303 and 304/, 'but not for a second guest');
    configure_guest(1, 304, "\n");

    on_node(2);
    like(error_of { activate($disk) }, qr/$disk: it is attached on host n1; fix: stop guest 303/);
    {
        local $ENV{PVE_MIGRATED_FROM} = 'pve1';
        like(error_of { activate($disk) }, qr/attached on host n1/, 'it is not the migrating VM');
    }
    configure_guest(2, 304, "scsi0: $STORE:$disk\n");
    like(error_of { activate($disk) }, qr/stop guest 303/, 'a second guest has the same disk');
    configure_guest(1, 303, "scsi0: $STORE:${disk}0\n");
    configure_guest(2, 304, "unused0: $STORE:$disk\n\n[monday]\nscsi0: $STORE:$disk\n");
    like(error_of { activate($disk) }, qr/stop its user on n1/, 'no guest has it');
    ok(!io(path($disk), 'read 0 4k'), 'it cannot be opened');
    ok($vm->io('write 0 4k'), 'the VM is not disturbed');

    ctl("volume migrate $disk --to n2 --force test");
    is(error_of { activate($disk) }, 'no error', 'the remedy works');
};

subtest 'a restart by the HA manager fences the old VM for good' => sub {
    # The volume's name does not mention the VM, as with the Proxmox CSI plugin.
    my $disk = alloc(9999, 'vm-9999-pvc-1');
    on_node(1);
    my $old = TestVm->start(305, $disk);
    $old->io('write -P 1 0 4k');

    configure_guest(3, 305, "scsi1: $STORE:$disk,backup=0\n");
    on_node(3);
    local $SIG{__WARN__} = sub($warning) { like($warning, qr/n1, which will be fenced/) };
    my $new = TestVm->start(305, $disk);
    ok($new->io('read -P 1 0 4k') && $new->io('write -P 2 0 4k'), 'the new VM runs');
    ok(!$old->io('write -P 3 0 4k'), 'the old VM gets errors');
    undef $new;
    ctl("volume wait $disk --state detached");
    ok(!$old->io('write -P 3 0 4k'), 'also after the new VM has stopped');
    ok(io(path($disk), 'read -P 2 0 4k'));
};

subtest 'TPM state does not migrate through qemu-storage-daemon' => sub {
    on_node(1);
    my $vm = TestVm->start(306, my $state = alloc(306));
    configure_guest(1, 306, "lock: migrate\ntpmstate0: $STORE:$state,size=4M,version=v2.0\n");
    on_node(2);
    local $ENV{PVE_MIGRATED_FROM} = 'pve1';
    # This waits until the source has reported its session, which error_of() would not do.
    activate($state);
    like(error_of { TestVm->start(306, $state) }, qr/opens it with qemu-storage-daemon/);
    deactivate($state);
    ok(!has_permit($state));
    ok($vm->io('write 0 4k'), 'the source is not disturbed');
};

done_testing();
