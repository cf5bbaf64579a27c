package PVE::Storage::Custom::Blockd::Internals;

# Lists what the plugin and "blockctl proxmox adopt" need from Proxmox VE beyond the methods of its
# storage API, and compares that with the installed code. See docs/design/proxmox.md#dependence-on-internals.
#
# The check needs neither a quorum nor blockd, and touches no guest. This module must load even if
# Proxmox VE's modules do not.

use v5.36;

use List::Util qw(any pairs uniq);

use PVE::Storage::Custom::Blockd::Caller;

my $MONITOR_OPENS = qr/(?<!eq )['"](?:drive-mirror|blockdev-change-medium)['"]/;
my $ASKS_FOR_PATH = qr/(?:Storage::path|get_iso_path|get_path_and_format)\(/;

# Each entry has a feature, which completes "blockd may be unable to", and any of these:
#
#   calls     the functions and methods that blockd calls or wraps
#   contains  names of functions in any loaded module, each with a pattern that its code must match
#   probe     a function that gets the result of read_functions(), and dies if it finds a problem
our @NEEDS = (
    {
        feature => 'provide its storages',
        calls => [qw(PVE::INotify::nodename PVE::Storage::APIVER PVE::Storage::config)],
        probe => sub($) {
            my $storages = PVE::Storage::Plugin->parse_config('storage.cfg', "blockd: probe\n")->{ids};
            die "Proxmox VE has not loaded the plugin\n" if !$storages->{probe};
            die "Proxmox VE does not treat the storages as shared\n" if !$storages->{probe}->{shared};
        },
    },
    {
        feature => 'tell which host runs a guest',
        calls => [qw(PVE::QemuServer::Helpers::vm_running_locally)],
        probe => sub($) {
            expect_file('PVE::QemuConfig', config_file => '/etc/pve/nodes/[^/]+/qemu-server/100.conf');
            expect_file('PVE::LXC::Config', config_file => '/etc/pve/nodes/[^/]+/lxc/100.conf');
        },
    },
    {
        feature => 'start containers and VMs with a TPM',
        contains => [map { $_ => qr/Storage::map_volume\(/ } qw(start_swtpm __mountpoint_mount)],
    },
    {
        feature => 'keep the web interface responsive during an outage',
        calls => [qw(PVE::RESTEnvironment->is_worker)],
    },
    {
        feature => 'migrate running VMs',
        calls => [qw(PVE::QemuMigrate->phase1)],
        contains => [
            vm_start_nolock => qr/\{PVE_MIGRATED_FROM\} = .*activate_volumes\(/s,
            phase1 => qr/\{lock\} = 'migrate'.*QemuConfig->write_config\(/s,
        ],
    },
    {
        feature => 'migrate running VMs with a TPM',
        calls => [qw(PVE::QemuMigrate->phase3_cleanup)],
        # The move of the configuration file must decide on which host the VM continues.
        contains => [
            phase3_cleanup => qr/return if \$self->\{phase2errors\}.*move_config_to_node\(.*resume/s,
            move_config_to_node => qr/\brename\(/,
            vm_start => qr/lock_config\(.*vm_start_nolock\(/s,
            vm_start_nolock => qr/\{PVE_MIGRATED_FROM\} = .*activate_volumes\(.*start_swtpm\(/s,
        ],
        probe => \&probe_tpm,
    },
    {
        feature => 'resize and reconnect the disks of running VMs',
        calls => [qw(PVE::QemuServer::Monitor::mon_cmd PVE::QemuServer::Helpers::vm_running_locally)],
    },
    {
        feature => 'restart without I/O errors on disks that were moved online',
        contains => [
            path => qr/\$plugin->path\(/,
            get_iso_path => qr/Storage::path\(/,
            get_path_and_format => qr/get_iso_path\(/,
        ],
        probe => \&probe_monitor_paths,
    },
    {
        feature => 'enroll certificates in EFI disks',
        probe => sub($functions) {
            my @users = grep { $_->{code} =~ /'virt-fw-vars'/ && $_->{code} =~ $ASKS_FOR_PATH } @$functions;
            expect_known(\%PVE::Storage::Custom::Blockd::Caller::OPENS_AS_FILE, @users);
        },
    },
    {
        feature => 'serve live restores and live imports',
        contains => [
            print_drive_commandline_full => $ASKS_FOR_PATH,
            map { $_ => qr/vm_start_nolock\(/ } sort keys %PVE::Storage::Custom::Blockd::Caller::RESTORES_LIVE,
        ],
    },
    {
        feature => 'announce physical blocks of 4 KiB',
        # The first entry only loads the module of check_drive_param.
        calls => [qw(
            PVE::API2::Qemu->register_method PVE::QemuServer::config_to_command
            PVE::QemuServer::parse_drive PVE::QemuServer::print_drivedevice_full
            PVE::QemuServer::vm_deviceplug PVE::QemuServer::vmconfig_update_disk
        )],
        contains => [
            check_drive_param => qr/QemuServer::parse_drive\([^\n]*, 1\).*\$param->\{\$opt\} = [\w:]*print_drive\(/s,
            print_drivedevice_full => qr/\$drive->\{interface\}.*virtio-blk-pci.*return \$device;/s,
            (map { $_ => qr/(?<!:)print_drivedevice_full\(/ } qw(config_to_command vm_deviceplug)),
            vmconfig_update_disk => qr/\(\$storecfg, \$conf, \$hotplug, \$vmid, \$opt, \$value\b.*die "skip\\n"/s,
        ],
        probe => sub($) {
            my $drive = PVE::QemuServer::parse_drive('scsi0', 'probe:vm-100-disk-0,shared=0,snapshot=0');
            die "a disk does not keep the options shared=0 and snapshot=0\n"
                if any { !defined($drive->{$_}) } qw(shared snapshot);
        },
    },
    {
        feature => "let commits overtake a guest's writeback",
        calls => [qw(
            PVE::QemuConfig->write_config PVE::QemuServer::qemu_deviceadd PVE::QemuServer::vm_start_nolock
        )],
        contains => [
            vm_start_nolock => qr/\(\$storecfg, \$vmid, \$conf, \$params, \$migrate_opts\).*\{statefile\}.*\{migratedfrom\}/s,
            config_to_command => qr/\$storecfg,\s+\$vmid,\s+\$conf\b.*"\$scsihw_type,id=/s,
            vm_deviceplug => qr/\$deviceid, \$device\b.*"\$scsihw_type,id=.*(?<!:)qemu_deviceadd\(/s,
        ],
    },
    {
        feature => 'export and import disks',
        calls => [qw(PVE::Storage::Plugin::read_common_header PVE::Storage::Plugin::write_common_header)],
    },
    {
        feature => 'record the disks and configurations of guests',
        calls => [qw(PVE::Cluster::cfs_update PVE::Cluster::check_cfs_quorum)],
    },
    {
        feature => 'freeze VMs for snapshots',
        calls => [qw(PVE::QemuServer::Monitor::mon_cmd PVE::QemuServer::Helpers::vm_running_locally)],
        probe => sub($functions) {
            expect_vm_lock();
            die "mon_cmd does not reach the guest agent\n"
                if !any { $_->{name} =~ /\A(?:mon_cmd|push_cmd_to_queue)\z/ && $_->{code} =~ /\^guest/ } @$functions;
        },
    },
    {
        feature => 'restore the configurations of guests',
        calls => [
            qw(
                PVE::Cluster::cfs_read_file PVE::Cluster::check_vmid_unused
                PVE::HA::Config::vm_is_ha_managed PVE::JSONSchema::validate PVE::LXC::check_running
                PVE::LXC::Config::parse_pct_config PVE::LXC::Config->json_config_properties
                PVE::QemuServer::generate_uuid PVE::QemuServer::json_config_properties
                PVE::QemuServer::parse_vm_config PVE::Tools::file_set_contents
                PVE::Tools::random_ether_addr
            ),
            map { ("PVE::QemuConfig->${_}_config", "PVE::LXC::Config->${_}_config") } qw(destroy load lock write),
        ],
        contains => [vm_is_ha_managed => qr/\$has_state/],
        probe => \&probe_parsers,
    },
    {
        feature => 'send notifications through Proxmox VE',
        calls => [qw(PVE::Cluster::broadcast_node_kv PVE::Cluster::get_node_kv PVE::Notify::notify)],
        contains => [notify => qr/\(\$severity, \$template_name, \$template_data, \$fields\b/],
    },
    {
        feature => 'adopt disks',
        calls => [qw(
            PVE::AbstractConfig::write_config PVE::CLIHandler->run_cli_handler PVE::QMPClient::cmd
            PVE::QemuConfig->remove_lock PVE::QemuConfig->set_lock PVE::QemuServer::check_running
            PVE::QemuServer::Monitor::mon_cmd PVE::Storage::path PVE::Storage::vdisk_alloc
            PVE::Storage::vdisk_create_base PVE::Storage::vdisk_free PVE::LXC::mountpoint_mount
            PVE::LXC::run_unshared PVE::HA::Manager->manage PVE::QemuConfig->load_config
            PVE::QemuConfig->lock_config
        )],
        contains => [
            cmd => qr/\(\$self, \$\w+, \$cmd\b.*\$cmd->\{execute\}/s,
            qmp_cmd => qr/\$qmpclient->cmd\(/,
            # Without the result, a container's copy would always count as equal to its source.
            run_unshared => qr/return [\w:]*run_fork\(.*return \$code->\(\)/s,
            mountpoint_mount => qr/\(\$mountpoint, \$rootdir, \$storage_cfg\b/,
            # The lock "create" must keep a recovered VM from starting on the outdated source.
            fence_recovery_cleanup => qr/\$removable_locks = \[(?![^\]]*create)/,
        ],
        probe => sub($functions) {
            die "no known command switches a VM to its mirror\n"
                if !any { $_->{code} =~ /(?<!eq )['"](?:block-)?job-complete['"]/ } @$functions;
            expect_vm_lock();
            expect_file('PVE::LXC::Config', config_file_lock => '/(?:var|run)/lock/lxc/pve-config-100.lock');
        },
    },
);

sub expect_file($class, $method, $pattern) {
    my $file = $class->$method(100);
    die "$class->$method returns the unexpected path $file\n" if $file !~ /\A$pattern\z/;
    return;
}

sub expect_vm_lock() {
    return expect_file('PVE::QemuConfig', config_file_lock => '/(?:var|run)/lock/qemu-server/lock-100.conf');
}

sub expect_known($known, @functions) {
    for my $function (@functions) {
        die "the unknown function $function->{name} opens disks\n" if !$known->{ $function->{name} };
        die "$function->{name} gets its path from an unknown function\n" if $function->{code} !~ $ASKS_FOR_PATH;
    }
    return;
}

# This looks for the commands and not for the known names, so that it also finds a new function.
sub probe_monitor_paths($functions) {
    my @senders = grep { $_->{code} =~ $MONITOR_OPENS } @$functions;
    expect_known(\%PVE::Storage::Custom::Blockd::Caller::OPENS_BY_MONITOR, @senders);
    return;
}

sub probe_tpm($) {
    expect_vm_lock();
    # Version 8 always maps the volume.
    my $uses_daemon = PVE::QemuServer::Drive->can('drive_uses_qsd_fuse') or return;
    my $storages = { ids => { probe => { type => 'blockd' } } };
    my $drive = { interface => 'tpmstate', index => 0, file => 'probe:vm-100-disk-0' };
    die "swtpm gets its state through qemu-storage-daemon\n" if $uses_daemon->($storages, $drive);
    return;
}

# Settings.pm relies on the third parameter to refuse a forged configuration.
sub probe_parsers($) {
    local $SIG{__WARN__} = sub(@) { };
    my %parsers = ('qemu-server' => \&PVE::QemuServer::parse_vm_config, lxc => \&PVE::LXC::Config::parse_pct_config);
    for my $kind (sort keys %parsers) {
        my $parse = sub($value) { $parsers{$kind}->("/$kind/100.conf", "cores: $value\n", 1) };
        die "the parser of $kind drops a valid setting\n" if ($parse->(2)->{cores} // 0) != 2;
        die "the parser of $kind accepts an invalid setting\n" if eval { $parse->('many'); 1 };
    }
    return;
}

# Returns the top-level functions of Proxmox VE's loaded modules, as hashes with a name and code.
my sub read_functions() {
    my @functions;
    for my $module (grep { m{\APVE/(?!Storage/Custom/)} && $INC{$_} } sort keys %INC) {
        # A function that is missing for this reason is reported by the entry that needs it.
        open(my $handle, '<', $INC{$module}) or next;
        my $source = join('', grep { !/^\s*#/ } <$handle>);
        while ($source =~ /^(?|(?:my )?sub (\w+)|my \$(\w+) = sub)\b([^\n]*[;}]$|.*?^\})/msg) {
            push @functions, { name => $1, code => $2 };
        }
    }
    return \@functions;
}

my sub first_line($error) {
    return "$error" =~ s/(?:\n| \(\@INC ).*//sr;
}

# Loads the module of a function or method, and returns why it cannot be called, if so.
my sub call_problem($call) {
    my ($module, $separator, $name) = $call =~ /\A(.+)(::|->)(\w+)\z/;
    eval { require($module =~ s{::}{/}gr . '.pm') } or return "$module does not load: " . first_line($@);
    return if $separator eq '->' ? $module->can($name) : defined(&$call);
    return "$call does not exist";
}

# Returns a hash with the keys feature and causes for each feature that may not work.
sub problems() {
    my @problems =
        map { +{ %$_, causes => [uniq(map { call_problem($_) } ($_->{calls} // [])->@*)] } } @NEEDS;
    my $functions = read_functions();
    for my $need (grep { !$_->{causes}->@* } @problems) {
        for my $pair (pairs(($need->{contains} // [])->@*)) {
            my ($name, $pattern) = @$pair;
            push $need->{causes}->@*, "the function $name is missing or has changed"
                if !any { $_->{name} eq $name && $_->{code} =~ $pattern } @$functions;
        }
        next if !$need->{probe};
        eval { $need->{probe}->($functions); 1 } or push $need->{causes}->@*, first_line($@);
    }
    return grep { $_->{causes}->@* } @problems;
}

1;
