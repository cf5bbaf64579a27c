#!/usr/bin/perl

use v5.36;

use File::Basename qw(dirname);
use File::Path qw(make_path);
use File::Temp qw(tempdir);
use List::Util qw(uniq);
use Test::More;

use PVE::Storage::Custom::Blockd::Internals;

my @CALLS = uniq(map { ($_->{calls} // [])->@* } @PVE::Storage::Custom::Blockd::Internals::NEEDS);
my $DIR = tempdir(CLEANUP => 1);

my sub get($file) {
    open(my $handle, '<', $file) or die "cannot read $file: $!\n";
    return join('', <$handle>);
}

# An outline of Proxmox VE. Functions that only have to exist are empty.
my (undef, %MODULES) = split(/^package (\S+);\n/m, join('', <DATA>));
for my $call (@CALLS) {
    my ($module, $name) = $call =~ /\A(.+)(?:::|->)(\w+)\z/;
    $MODULES{$module} .= "sub $name { }\n" if ($MODULES{$module} // '') !~ /^sub $name\b/m;
}

# Runs the check with $old replaced by $new in the outline. Returns its exit code, result and output.
my sub check($old = undef, $new = undef) {
    for my $module (keys %MODULES) {
        my $file = "$DIR/" . $module =~ s{::}{/}gr . '.pm';
        my $code = defined($old) ? $MODULES{$module} =~ s/\Q$old\E/$new/gr : $MODULES{$module};
        make_path(dirname($file));
        open(my $handle, '>', $file) or die "cannot write $file: $!\n";
        print $handle "package $module;\n${code}1;\n";
    }
    my $output = qx("$^X" -I"$DIR" -Ilib bin/check "$DIR/result" 2>&1);
    return ($? >> 8, get("$DIR/result"), $output);
}

subtest 'a change in Proxmox VE names the affected feature and the cause' => sub {
    for my $case (
        ['sub qemu_drive_mirror', 'sub start_mirror', 'restart without', 'unknown function start_mirror'],
        ['get_iso_path', 'iso_path', 'restart without', 'get_iso_path is missing'],
        ["', PVE::Storage::path", "', target", 'restart without', 'path from an unknown function'],
        ['ms_2023', 'ms_2030', 'enroll', 'ensure_ms_2030_cert_enrolled'],
        ['pbs_live_restore', 'restore_live', 'serve live', 'pbs_live_restore is missing'],
        ['sub print_drivedevice_full', 'sub drive_device', 'announce', 'print_drivedevice_full does not exist'],
        ['{ print_drivedevice_full', '{ Device::print_drivedevice_full', 'announce', 'vm_deviceplug'],
        ['$opt}, 1)', '$opt})', 'announce', 'check_drive_param'],
        ['$hotplug, $vmid', '$vmid', 'announce', 'vmconfig_update_disk'],
        ['{statefile}', '{state}', 'let commits', 'vm_start_nolock'],
        ['snapshot => 0', '', 'announce', 'does not keep the options'],
        ["= 'migrate'", "= 'moving'", 'migrate running VMs$', 'phase1'],
        ['fuse { 0', 'fuse { 1', 'migrate running VMs with a TPM', 'qemu-storage-daemon'],
        ['shared => 1', '', 'provide', 'as shared'],
        ['^guest', '^agent', 'freeze', 'guest agent'],
        ['$_[2] &&', '0 &&', 'restore', 'accepts an invalid setting'],
        ['sub generate_uuid', 'sub new_uuid', 'restore', 'generate_uuid does not exist'],
        ['sub notify', 'use Absent; sub notify', 'send', 'PVE::Notify does not load'],
        ["'clone'", "'clone', 'create'", 'adopt', 'fence_recovery_cleanup'],
        ['job-complete', 'job-pivot', 'adopt', 'no known command'],
        ['pve-config-', 'lock-', 'adopt', 'unexpected path'],
    ) {
        my ($old, $new, $feature, $cause) = @$case;
        my ($code, $result, $output) = check($old, $new);
        is($code, 1, $old);
        like($result, qr/\A$feature.*\n\z/, 'only that feature');
        like($output, qr/\Q$cause\E/);
    }
};

subtest 'a supported version clears the result' => sub {
    my ($code, $result, $output) = check();
    is_deeply([$code, $result], [0, '']) or diag($output);
};

subtest 'every function of Proxmox VE that blockd names is checked' => sub {
    my %is_checked = map { $_ => 1 } @CALLS;
    my @files = glob('bin/* lib/PVE/Storage/Custom/{,*/}*.pm ../scripts/*');
    for my $file (grep { !/Internals/ } @files) {
        my @calls = get($file) =~ /\b(PVE(?:::[A-Z]\w*)+(?:::|->)[a-z_]\w*)/g;
        my @unchecked = grep { !$is_checked{$_} && !/::Custom::|^PVE::CLI::|->can\z/ } uniq(@calls);
        is("@unchecked", '', "Internals.pm lists the calls of $file");
    }
};

done_testing();

__DATA__
package PVE::Storage;
sub path { $plugin->path() }
package PVE::Storage::Plugin;
sub parse_config { +{ ids => { probe => { shared => 1 } } } }
package PVE::QemuConfig;
sub config_file { "/etc/pve/nodes/pve1/qemu-server/$_[1].conf" }
sub config_file_lock { "/var/lock/qemu-server/lock-$_[1].conf" }
sub move_config_to_node { rename($old, $new) }
package PVE::LXC::Config;
sub config_file { "/etc/pve/nodes/pve1/lxc/$_[1].conf" }
sub config_file_lock { "/run/lock/lxc/pve-config-$_[1].lock" }
sub parse_pct_config { PVE::QemuServer::parse_vm_config(@_) }
package PVE::LXC;
sub run_unshared { return run_fork(sub { return $code->() }) }
sub mountpoint_mount { my ($mountpoint, $rootdir, $storage_cfg) = @_ }
sub __mountpoint_mount { PVE::Storage::map_volume() }
package PVE::QemuServer::Drive;
sub drive_uses_qsd_fuse { 0 }
sub get_iso_path { PVE::Storage::path() }
sub get_path_and_format { get_iso_path() }
package PVE::QemuServer;
use PVE::QemuServer::Drive;
sub parse_vm_config { $_[2] && $_[1] !~ /\d/ ? die : +{ $_[1] =~ /(\w+): (\w+)/ } }
sub vm_start { lock_config(sub { vm_start_nolock() }) }
sub vm_start_nolock {
    my ($storecfg, $vmid, $conf, $params, $migrate_opts) = @_;
    my @continues = ($params->{statefile}, $migrate_opts->{migratedfrom});
    $ENV{PVE_MIGRATED_FROM} = shift;
    activate_volumes();
    start_swtpm();
}
sub start_swtpm { PVE::Storage::map_volume() }
sub print_drive_commandline_full { get_path_and_format() }
sub qemu_drive_mirror { mon_cmd('drive-mirror', PVE::Storage::path()) }
sub ensure_ms_2023_cert_enrolled { run('virt-fw-vars', get_path_and_format()) }
sub finish_mirror { mon_cmd('job-complete') }
sub pbs_live_restore { vm_start_nolock() }
sub live_import_from_files { vm_start_nolock() }
sub parse_drive { +{ shared => 0, snapshot => 0 } }
sub print_drivedevice_full { $drive->{interface} and $device = 'virtio-blk-pci'; return $device; }
sub config_to_command { my ($storecfg, $vmid, $conf) = @_; print_drivedevice_full("$scsihw_type,id=") }
sub vm_deviceplug { print_drivedevice_full($deviceid, $device, "$scsihw_type,id="); qemu_deviceadd() }
sub vmconfig_update_disk { my ($storecfg, $conf, $hotplug, $vmid, $opt, $value) = @_; die "skip\n" }
package PVE::API2::Qemu;
my $check_drive_param = sub { PVE::QemuServer::parse_drive($param->{$opt}, 1); $param->{$opt} = print_drive() };
package PVE::QemuMigrate;
sub phase1 { $config->{lock} = 'migrate'; PVE::QemuConfig->write_config() }
sub phase3_cleanup { return if $self->{phase2errors}; move_config_to_node(); resume() }
package PVE::QemuServer::Monitor;
sub mon_cmd { qmp_cmd(/^guest/) }
sub qmp_cmd { $qmpclient->cmd() }
package PVE::QMPClient;
sub cmd { my ($self, $peer, $cmd) = @_; $cmd->{execute} eq 'drive-mirror' }
package PVE::HA::Config;
sub vm_is_ha_managed { my ($id, $has_state) = @_ }
package PVE::HA::Manager;
my $fence_recovery_cleanup = sub { $removable_locks = ['clone'] };
package PVE::Notify;
sub notify { my ($severity, $template_name, $template_data, $fields) = @_ }
