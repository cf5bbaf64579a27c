#!/usr/bin/perl -T

use v5.36;

use Test::More;

use PVE::Cluster;
use TestCluster;

# An outline of the functions that the plugin wraps. As in qemu-server, they are defined after the
# plugin has been loaded.
package PVE::QemuServer {
    our $DEVICE = 'scsi-hd,id=scsi0';

    sub parse_drive($key, $setting, $ = undef) {
        my ($file, @options) = split(/,/, $setting // return);
        return { interface => $key =~ s/[0-9]+//r, file => $file, map { split(/=/) } @options };
    }
    sub print_drivedevice_full(@) { $DEVICE }
    sub vmconfig_update_disk(@)   { 'applied' }
}

my $MARK = 'shared=0,snapshot=0';
$PVE::Storage::STORAGES{$STORE} = $SCFG;
$PVE::Storage::STORAGES{local} = { type => 'dir' };
in_pve_cluster('sizes');

my sub update() { die $_ for $PLUGIN->update_labels() }

my sub device($drive) {
    return PVE::QemuServer::print_drivedevice_full({}, {}, 850, $drive);
}

# Returns the physical block size of a disk that is set through the API.
my sub requested($setting, $key = 'scsi0') {
    my $drive = PVE::QemuServer::parse_drive($key, $setting, 1);
    return (device($drive) =~ /,physical_block_size=([0-9]+)/)[0] // 512;
}

subtest 'only a new empty disk on blockd gets physical blocks of 4 KiB' => sub {
    is(requested("$STORE:32", $_), 4096, $_) for qw(scsi0 virtio1 sata2 ide3);
    is(requested("$STORE:0.5,discard=on"), 4096, 'a fraction of a GiB');
    is(requested("$STORE:1", $_), 512, $_) for qw(efidisk0 tpmstate0 unused0);
    is(requested($_), 512, $_)
        for 'local:32', '/dev/sdb', "$STORE:cloudinit", "$STORE:0,import-from=/srv/disk.raw",
        "$STORE:32,shared=0", "$STORE:32,snapshot=1", "$STORE:vm-850-missing";
    is(PVE::QemuServer::parse_drive('scsi0', undef, 1), undef, 'an invalid setting stays invalid');
};

subtest 'the device depends on the setting alone' => sub {
    local @PVE::Storage::Custom::Blockd::Blockctl::COMMAND = ('false');
    my sub started($setting) { device(PVE::QemuServer::parse_drive('scsi0', $setting)) }
    is(started("$STORE:vm-850-disk-0"), 'scsi-hd,id=scsi0', 'an existing disk');
    is(started("$STORE:vm-850-disk-0,snapshot=0"), 'scsi-hd,id=scsi0', 'half of the mark');
    is(started("$_,$MARK"), 'scsi-hd,id=scsi0,physical_block_size=4096', $_)
        for "$STORE:vm-850-disk-0", 'local:850/vm-850-disk-0.raw';
};

subtest 'a disk keeps its size when its setting is replaced' => sub {
    my ($new, $old) = map { "$STORE:" . alloc(850) } 1, 2;
    my $moved = 'local:850/vm-850-disk-0.raw';
    configure_guest(1, 850, "scsi0: $new,$MARK\nscsi1: $old\nscsi2: $moved,$MARK\n");
    is_deeply([map { requested("$_,discard=on") } $new, $old, $moved], [4096, 512, 4096], 'attached');
    is_deeply([map { requested("$STORE:0,import-from=$_") } $new, $old], [4096, 512], 'imported');

    update();
    configure_guest(1, 850, "unused0: $new\nunused1: $old\n");
    update() for 1, 2;
    is_deeply([map { requested($_) } $new, $old], [4096, 512], 'detached');
    {
        local @PVE::Storage::Custom::Blockd::Blockctl::COMMAND = ('false');
        like(error_of { requested($new) }, qr/block size/, 'no guess without the label');
    }

    configure_guest(1, 850, "scsi0: $new,shared=0\n");
    is(requested($new), 512, 'the configuration overrides the label');
    update();
    configure_guest(1, 850, "unused0: $new\n");
    is(requested($new), 512, 'the label follows the configuration');
    free(s/.*://r) for $new, $old;
};

subtest 'a changed mark waits until the VM stops' => sub {
    my sub change($old, $new) {
        return eval { PVE::QemuServer::vmconfig_update_disk({}, { scsi0 => $old }, 1, 850, 'scsi0', $new) } // $@;
    }
    is(change('a:disk', "a:disk,$MARK"), "skip\n", 'added');
    is(change("a:disk,$MARK", 'a:disk,shared=0'), "skip\n", 'removed');
    is(change("a:disk,$MARK", "a:disk,mbps=9,$MARK"), 'applied', 'another option');
    is(change('a:disk', "a:other,$MARK"), 'applied', 'another disk');
    is(change(undef, "a:disk,$MARK"), 'applied', 'hot-plugged');
};

subtest 'unexpected code of Proxmox VE is left alone' => sub {
    my $drive = PVE::QemuServer::parse_drive('scsi0', "a:disk,$MARK");
    for my $device ('scsi-generic,id=a', 'ide-cd,id=a', '{"driver":"scsi-hd"}', 'scsi-hd,physical_block_size=512') {
        local $PVE::QemuServer::DEVICE = $device;
        is(device($drive), $device, $device);
    }
    is(device('scsi0'), 'scsi-hd,id=scsi0', 'other arguments for the device');
    is(PVE::QemuServer::vmconfig_update_disk(850), 'applied', 'other arguments for a change');

    my $program = <<~'END';
        use PVE::Storage::Custom::Blockd::BlockSize;
        sub PVE::QemuServer::parse_drive { +{ interface => 'scsi', file => 'fast:32' } }
        print join(' ', sort keys PVE::QemuServer::parse_drive('scsi0', 'fast:32', 1)->%*);
        END
    my ($perl) = $^X =~ /(.+)/;
    is(run($perl, qw(-Ilib -It/lib -e), $program), 'file interface', 'no mark that would have no effect');
};

done_testing();
