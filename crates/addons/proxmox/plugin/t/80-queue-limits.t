#!/usr/bin/perl -T

use v5.36;

use Test::More;

use PVE::Cluster;
use TestCluster;

# An outline of the functions that the plugin wraps.
package PVE::QemuServer {
    our @PLUGGED;

    sub parse_drive($key, $setting, $ = undef) {
        my ($file, @options) = split(/,/, $setting);
        return { interface => $key =~ s/[0-9]+//r, file => $file, map { split(/=/) } @options };
    }
    sub print_drivedevice_full(@) { 'scsi-hd,id=scsi0' }
    sub vmconfig_update_disk(@)   { 'applied' }
    sub qemu_deviceadd($, $device) { push @PLUGGED, $device }

    sub vm_deviceplug($storages, $config, $vmid, $, $drive) {
        qemu_deviceadd($vmid, 'virtio-scsi-pci,id=virtioscsi0');
        qemu_deviceadd($vmid, print_drivedevice_full($storages, $config, $vmid, $drive));
    }

    sub config_to_command($storages, $vmid, $config) {
        my $device = print_drivedevice_full($storages, $config, $vmid, parse_drive('scsi0', $config->{scsi0}));
        my $command = ['virtio-scsi-pci,id=virtioscsi0,addr=0x1', 'virtio-scsi-pci,id=virtioscsi1', $device];
        return wantarray ? ($command, 'port') : $command;
    }

    sub vm_start_nolock($storages, $vmid, $config, @) { scalar(config_to_command($storages, $vmid, $config)) }
}

my %written;
sub PVE::QemuConfig::write_config($, $, $config) { %written = %$config }

my $STORAGES = {
    ids => { $STORE => $SCFG, local => { type => 'dir' }, kernel => { %$SCFG, 'blockd-kernel' => 1 } },
};
my $DISK = "$STORE:vm-860-disk-0";
my @PLAIN = ('virtio-scsi-pci,id=virtioscsi0,addr=0x1', 'virtio-scsi-pci,id=virtioscsi1', 'scsi-hd,id=scsi0');
my @LIMITED = ("$PLAIN[0],cmd_per_lun=14", $PLAIN[1], "$PLAIN[2],max_io_size=262144");

# Returns the devices of a VM with these settings.
my sub start($config, $options = {}, $migration = {}) {
    %written = ();
    return PVE::QemuServer::vm_start_nolock($STORAGES, 860, $config, $options, $migration);
}

subtest 'a VM that boots gets the limits for its disks on blockd' => sub {
    wait_until('the feature level has risen', sub { ctl('host list --versions')->{level} >= 15 });
    is_deeply(start({ scsi0 => $DISK, scsi1 => 'local:860/a.raw', pending => { scsi2 => $DISK } }), \@LIMITED);
    my $marked = "$DISK,scsiblock=0";
    is_deeply(\%written, { scsi0 => $marked, scsi1 => 'local:860/a.raw', pending => { scsi2 => $marked } });

    is_deeply(start({ scsi0 => $_ }), \@PLAIN, $_)
        for 'kernel:vm-860-disk-0', "$STORE:vm-860-cloudinit,media=cdrom", '/dev/sdb,scsiblock=1';
    is_deeply(start({ scsi0 => 'local:860/a.raw,scsiblock=0,ssd=1' }), \@PLAIN, 'a disk that has left blockd');
    is($written{scsi0}, 'local:860/a.raw,ssd=1');
};

subtest 'no disk is marked unless all hosts are known to have this plugin' => sub {
    for my $answer ('exit 1', q(echo '{"level": 14}')) {
        local @PVE::Storage::Custom::Blockd::Blockctl::COMMAND = ('sh', '-c', $answer);
        is_deeply(start({ scsi0 => $DISK }), \@PLAIN, $answer);
        is_deeply(start({ scsi0 => "$DISK,scsiblock=0" }), \@LIMITED, 'a mark stays');
    }
};

subtest 'a guest that migrates or resumes sees no change' => sub {
    for my $start ([{ statefile => 'unix' }, { migratedfrom => 'pve2' }], [{ resume => 1 }], [{ statefile => 'a:b' }]) {
        is_deeply(start({ scsi0 => $DISK }, @$start), \@PLAIN);
        is_deeply(start({ scsi0 => 'local:860/a.raw,scsiblock=0' }, @$start), \@LIMITED);
        is_deeply(\%written, {});
    }
};

subtest 'a hot-plugged disk has what a migration would give it' => sub {
    for my $setting ($DISK, "$DISK,scsiblock=0") {
        local @PVE::QemuServer::PLUGGED;
        PVE::QemuServer::vm_deviceplug($STORAGES, {}, 860, 'scsi0', PVE::QemuServer::parse_drive('scsi0', $setting));
        my ($controller, undef, $device) = start({ scsi0 => $setting }, { statefile => 'unix' })->@*;
        is_deeply(\@PVE::QemuServer::PLUGGED, [$controller =~ s/,addr=0x1//r, $device], $setting);
    }
};

subtest 'a running VM keeps its mark' => sub {
    configure_guest(1, 860, "scsi0: $DISK,scsiblock=0\n");
    is(PVE::QemuServer::parse_drive('scsi0', "$DISK,mbps=9", 1)->{scsiblock}, 0, 'a request that omits it');

    my sub change($old, $new) {
        return eval { PVE::QemuServer::vmconfig_update_disk({}, { scsi0 => $old }, 1, 860, 'scsi0', $new) } // $@;
    }
    is(change($DISK, "$DISK,scsiblock=0"), "skip\n", 'added');
    is(change("$DISK,scsiblock=0", $DISK), "skip\n", 'removed');
    is(change("$DISK,scsiblock=0", "$DISK,mbps=9,scsiblock=0"), 'applied', 'another option');
};

done_testing();
