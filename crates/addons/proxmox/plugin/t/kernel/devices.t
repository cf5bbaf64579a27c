#!/usr/bin/perl -T

# Containers and TPMs with the packaged blockd, systemd and udev. This restarts the machine's
# services, so it runs only in a guest of tests/guests.

use v5.36;

use Test::More;

use TestCluster;
use TestTpm;

@PVE::Storage::Custom::Blockd::Blockctl::COMMAND = ('blockctl');
@PVE::Storage::Custom::Blockd::Blockctl::NODE_OPTIONS = ();
$PVE::Storage::Custom::Blockd::Qemu::NBD_SOCKET = '/run/blockd/nbd.sock';
$PVE::Storage::Custom::Blockd::Device::LINK_DIR = $ENV{BLOCKD_LINK_DIR} = '/dev/blockd';

my sub sh($script) {
    return is(system('sh', '-ec', "exec >&2; $script"), 0, $script);
}

for my $case ([101, 'nbd'], [102, 'ublk']) {
    my ($id, $method) = @$case;
    subtest "a container on $method" => sub {
        my $disk = alloc($id, undef, 32 * 1024);
        configure_guest(1, $id, "rootfs: $STORE:$disk\n", 'lxc');
        activate($disk);
        # blockd chooses ublk by itself only from Linux 6.16 on, which can resize such a device.
        ctl("volume attach --device $disk --no-scan --method ublk") if $method eq 'ublk';
        my $device = map_volume($disk);
        like(readlink($device), qr/$method/);
        my $root = "$WORK_DIR/$id";
        sh("mkfs.ext4 -q $device; mkdir $root $root.backup; mount $device $root");
        sh("echo old > $root/file; systemctl restart blockd; fsfreeze --freeze $root");
        $PLUGIN->volume_snapshot($SCFG, $STORE, $disk, 'vzdump');
        sh("fsfreeze --unfreeze $root; echo new > $root/file; sync $root/file");

        my $snapshot = map_volume($disk, 'vzdump');
        sh("mount -o ro,noload $snapshot $root.backup; grep old $root.backup/file");
        sh("umount -d $root.backup");
        deactivate($disk, 'vzdump');
        if ($method eq 'nbd') {
            $PLUGIN->volume_resize($SCFG, $STORE, $disk, 96 * MIB, 1);
            sh("resize2fs $device; fallocate --length 48M $root/large");
        }
        like(error_of { deactivate($disk) }, qr/E2404/, 'a mounted volume stays mapped');
        sh("umount -d $root; e2fsck -fn $device");

        $PLUGIN->volume_snapshot_rollback($SCFG, $STORE, $disk, 'vzdump');
        map_volume($disk);
        sh("mount $device $root; grep old $root/file; umount -d $root");
        free($disk);
        ok(!-l $device, 'the device is gone');
    };
}

subtest 'a TPM keeps its state over restarts, and stores none once its VM has left' => sub {
    my $state = alloc(103);
    configure_guest(1, 103, my $config = "tpmstate0: $STORE:$state\n");
    my $tpm = TestTpm->start(map_volume($state))->boot->provision;
    sh('systemctl restart blockd');
    $tpm->set(1);
    sh("systemctl kill --kill-whom=main --signal=KILL blockd-map\@$state");
    $tpm->set(2);
    configure_guest(2, 103, $config);
    $tpm->set(3);
    $tpm->stop;
    deactivate($state);

    configure_guest(1, 103, $config);
    is(TestTpm->start(map_volume($state))->boot->get, 2);
    free($state);
};

done_testing();
