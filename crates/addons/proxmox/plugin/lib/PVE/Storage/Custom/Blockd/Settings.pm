package PVE::Storage::Custom::Blockd::Settings;

# Turns a stored configuration into the one that a restore writes. This module changes no file.
#
# Anyone who can write backups can forge the stored text. A setting is therefore restored only if it
# is known to be harmless or an administrator has allowed it, and if Proxmox VE accepts it. Values
# may be secret, and every viewer can read errors and notes, so those contain only names.
#
# The work itself comes from a daemon that an attacker may control. So a setting that reaches the
# host also needs root's consent, which blockctl leaves as a file, unless the guest has it now.
#
# The networks, the firewall and the start at boot cannot harm the host, but can expose the guest or
# start it twice. They need a decision if they differ from the baseline: the guest that is replaced,
# or the original of a copy. Without a baseline, they need one if the text is from a repository.

use v5.36;

use Digest::SHA qw(sha256_hex);
use Exporter qw(import);
use List::Util qw(any first pairs uniq);

use PVE::Cluster;
use PVE::DataCenterConfig;
use PVE::JSONSchema;
use PVE::LXC;
use PVE::LXC::Config;
use PVE::QemuServer;
use PVE::Tools;

use PVE::Storage::Custom::Blockd::Guests;
use PVE::Storage::Custom::Blockd::Owner;
use PVE::Storage::Custom::Blockd::Records;

our @EXPORT_OK = qw(refuse);

# The undecided settings and the notes must fit into the row of a job.
use constant SETTINGS_MAX => 400;
# The most characters of a firewall's rules that a question shows.
use constant QUESTION_MAX => 2000;
# How long root's consent lasts, in seconds. It must outlast the download of the disks.
use constant CONSENT_SECS => 3 * 86400;

my $DRIVE_KEY = $PVE::Storage::Custom::Blockd::Guests::DRIVE_KEY;
my $CLOUD_INIT = qr{[:/](?:vm-[0-9]+-)?cloudinit(?:\.\w+)?\z};

# The harmless values of each setting, by its name without a number.
my %HARMLESS = (
    (
        map { $_ => qr/\A/ } qw(
            acpi agent allow-ksm arch audio autostart balloon bios boot bootdisk cipassword citype
            ciupgrade ciuser cmode console cores cpu cpulimit cpuunits debug description entrypoint
            freeze hostname hotplug ipconfig keyboard kvm localtime machine memory meta
            migrate_downtime migrate_speed name nameserver net numa onboot ostype protection reboot
            scsihw searchdomain shares smbios smp sockets spice_enhancements sshkeys startdate startup
            swap tablet tags tdf timezone tty vcpus vga vmgenid vmstatestorage watchdog
        )
    ),
    rng => qr{\A(?:(?:(?:source=)?/dev/u?random|(?:max_bytes|period)=[0-9]+)(?:,|\z))+\z},
    serial => qr/\Asocket\z/,
    unprivileged => qr/\A1\z/,
    usb => qr/\A(?:host=)?spice(?:,usb3=[01])?\z/,
);

my @REASONS = pairs(
    qr/^args\z/ => 'It passes options to QEMU, which runs as root on the host.',
    qr/^hookscript\z/ => 'It runs a script as root on the host.',
    qr/^(?:hostpci|usb|serial|parallel|dev|rng)[0-9]/ => 'It gives the guest a device of the host.',
    qr/^virtiofs|^cicustom\z|$DRIVE_KEY/ => 'It gives the guest files or a drive of the host.',
    qr/^lxc\.|^features\z/ => 'It can weaken the isolation of the container.',
    qr/^unprivileged\z/ => 'The container is privileged, so its root is root on the host.',
    qr/^/ => 'It is not known to be harmless for the host.',
);

# Fails the restore for good. blockd-backup turns $kind into an error code.
sub refuse($kind, $message, $fix) {
    die { kind => $kind, message => $message, fix => $fix };
}

my sub reject($problem) {
    my $fix = 'choose another point, or add --disks-only';
    return refuse('refused', "the stored configuration $problem", $fix);
}

my sub source($setting) {
    return PVE::Storage::Custom::Blockd::Guests::source($setting // '');
}

# Returns the lines of the guest's notes, and the settings as pairs.
my sub split_lines($record) {
    my $text = $record->{configuration};
    my $both = $text . $record->{firewall};
    reject('is missing or too large')
        if !length($text) || length($both) > PVE::Storage::Custom::Blockd::Records::BYTES_MAX;
    reject('contains invalid characters') if $text =~ /[\0-\x08\x0b-\x1f]/ || $both =~ /[^\0-\xff]/;
    utf8::downgrade($text);
    my (@comments, @settings, %seen);
    for my $line (grep { /\S/a } split(/\n/, $text)) {
        if ($line =~ /\A#/) {
            push @comments, $line;
            next;
        }
        my ($key, $value) = $line =~ /\A([a-z][a-z0-9_.-]{0,63})(?::|\s*=)\s*(.*\S|)\s*\z/a
            or reject('contains a section or a line that is no setting');
        # Proxmox VE reads the first name as the second.
        $key = 'ide2' if $key eq 'cdrom';
        reject("sets $key twice") if $seen{$key}++ && $key !~ /^lxc\./;
        next if $key =~ /\A$PVE::Storage::Custom::Blockd::Records::TRANSIENT\z/;
        push @settings, [$key, $value];
    }
    # A container is privileged unless it says otherwise.
    push @settings, [unprivileged => '0'] if $record->{kind} ne 'vm' && !$seen{unprivileged};
    reject('has too many settings') if @settings > SETTINGS_MAX;
    return (\@comments, \@settings);
}

my sub id_of($key, $value) {
    return "$key:" . substr(sha256_hex($value), 0, 32);
}

# Returns whether the stored $value of a network, the firewall or onboot may replace the baseline's
# value $old. An empty text stands for no value. $kind answers for all such changes at once.
my sub may_change($draft, $kind, $key, $old, $value) {
    my $work = $draft->{work};
    return 1 if $old eq $value || (!$draft->{baseline} && $work->{is_own_record});
    my $id = id_of($key, $value);
    if (any { $_ eq $id || $_ eq $kind } $work->{omit}->@*) {
        push $draft->{notes}->@*, "The setting $key was not restored.";
        return 0;
    }
    if (any { $_ eq $id || $_ eq $kind } $work->{allow}->@*) {
        push $draft->{notes}->@*, "The setting $key has changed." if $draft->{baseline};
        return 1;
    }
    my $reason = {
        networks => 'It changes the networks to which the guest is connected.',
        firewall => "It replaces the guest's firewall rules.",
        onboot => 'It changes whether the guest starts when its host boots.',
    }->{$kind};
    $reason .= " To answer for all such settings, give the id $kind.";
    push $draft->{undecided}->@*,
        { id => $id, name => $key, value => substr($value, 0, QUESTION_MAX), reason => $reason };
    return 0;
}

my sub disconnected($value) {
    return join(',', (grep { !/\Alink_down=/ } split(/,/, $value)), 'link_down=1');
}

# Returns the setting of a network device, or undef.
my sub network($draft, $key, $value) {
    my $work = $draft->{work};
    # The original is running at the other site, perhaps in the same network.
    return disconnected($value) if $work->{copy} && $work->{is_standby};
    my $old = $draft->{baseline} ? $draft->{baseline}->{config}->{$key} : undef;
    return $value if may_change($draft, 'networks', $key, $old // '', $value);
    return $draft->{baseline} ? $old : disconnected($value);
}

# Decides on the settings that the stored text can also change by lacking them. Returns their lines.
my sub exposure_lines($draft, $settings) {
    return if $draft->{work}->{copy};
    my %stored = map { @$_ } @$settings;
    my $old = $draft->{baseline} ? $draft->{baseline}->{config} : {};
    my @lines = map { "$_: $old->{$_}" }
        grep { !defined($stored{$_}) && !may_change($draft, 'networks', $_, $old->{$_}, '') }
        grep { /\Anet[0-9]/ } sort keys %$old;
    my ($was_on, $is_on) = map { ($_ // '0') =~ /\A(?:0|off|no|false)\z/i ? 0 : 1 } $old->{onboot}, $stored{onboot};
    my $onboot = may_change($draft, 'onboot', 'onboot', $was_on, $is_on) ? $stored{onboot} : $old->{onboot};
    return (@lines, defined($onboot) ? "onboot: $onboot" : ());
}

# Returns the firewall's rules to write, or an empty text. Present ones are never just removed.
my sub firewall($draft) {
    my $rules = $draft->{work}->{record}->{firewall};
    return $rules if !length($rules) || !$draft->{baseline};
    my $old = $draft->{baseline}->{firewall};
    return may_change($draft, 'firewall', 'firewall', $old, $rules) ? $rules : $old;
}

# Returns whether root has chosen this value, for the present guest or for a restore.
my sub has_consent($draft, $key, $value) {
    my $present = $draft->{present};
    my $default = $key eq 'unprivileged' && $present->{rootfs} ? '0' : undef;
    my $values = $present->{$key} // $default;
    return 1 if any { defined && $_ eq $value } ref($values) ? @$values : $values;
    my $name = id_of($key, $value) =~ s/:/-/r;
    my $written = (stat("$PVE::Storage::Custom::Blockd::Owner::PVE_DIR/priv/blockd-allowed-$name"))[9];
    return defined($written) && abs(time() - $written) < CONSENT_SECS;
}

# Returns the value if the administrator has allowed it.
my sub if_allowed($draft, $key, $value) {
    my $id = id_of($key, $value);
    if (any { $_ eq $id } $draft->{work}->{omit}->@*) {
        if ($key eq 'unprivileged') {
            push $draft->{notes}->@*,
                'The container is now unprivileged, so the owners of its files must be changed.';
            return 1;
        }
        push $draft->{notes}->@*, "The setting $key was left out.";
        return undef;
    }
    my $reason = (first { $key =~ $_->[0] } @REASONS)->[1];
    if (!has_consent($draft, $key, $value)) {
        $reason .= ' Only root can allow it, with blockctl on a host of Proxmox VE.';
    } elsif (any { $_ eq $id } $draft->{work}->{allow}->@*) {
        return $value;
    }
    push $draft->{undecided}->@*, { id => $id, name => $key, value => "$value", reason => $reason };
    return undef;
}

# Returns the new setting of a drive, or undef. A stored volume ID never survives, because the volume
# may be another guest's by now.
my sub drive($draft, $key, $value) {
    my $present = $draft->{present};
    if (my $volid = $draft->{slots}->{$key}) {
        # As qcow2, the disk's contents could name any file of the host as their base.
        return join(',', $volid, grep { /=/ && !/\A(?:file|volume|format)=/ } split(/,/, $value));
    }
    my $source = source($value);
    my $is_of_host = $source =~ m{\A(?:/|cdrom\z)};
    if (!$is_of_host && $source =~ $CLOUD_INIT) {
        my @sources = map { source($present->{$_}) } grep { /$DRIVE_KEY/ } sort keys %$present;
        # Proxmox VE creates and fills this volume when the VM starts.
        my $new = ($draft->{volids}->[0] =~ s/:.*//r) . ":vm-$draft->{vmid}-cloudinit";
        return ((first { /$CLOUD_INIT/ } @sources) // $new) . ',media=cdrom';
    }
    if ($value =~ /(?:^|,)media=cdrom\b/) {
        return if_allowed($draft, $key, $value) if $is_of_host;
        return $value if $value eq ($present->{$key} // '');
        push $draft->{notes}->@*, "The CD drive $key is empty." if $source ne 'none';
        return 'none,media=cdrom';
    }
    if ($present->{$key}) {
        $draft->{uncaptured}->{$key} = 1;
        return undef;
    }
    return if_allowed($draft, $key, $value) if $is_of_host && !$draft->{work}->{copy};
    push $draft->{notes}->@*, "The disk $key was left out, because the point does not contain it.";
    return undef;
}

my sub for_copy($draft, $key, $value) {
    return $value =~ s/(?:^|,)uuid=\K[^,]*/PVE::QemuServer::generate_uuid()/er if $key eq 'smbios1';
    return $value if $key !~ /\A(?:net|ipconfig)[0-9]/;
    push $draft->{notes}->@*, "$key has the IP address of the original." if $value =~ m{\bip6?=[^,]+/};
    my $prefix = PVE::Cluster::cfs_read_file('datacenter.cfg')->{mac_prefix};
    my $address = qr/[0-9a-f]{2}(?::[0-9a-f]{2}){5}/i;
    return $value =~ s/=\K$address(?=,|\z)/PVE::Tools::random_ether_addr($prefix)/ger;
}

# Returns the value to restore, or undef.
my sub restored_value($draft, $key, $value) {
    return drive($draft, $key, $value) if $key =~ $DRIVE_KEY;
    if ($key eq 'template') {
        push $draft->{notes}->@*, 'The template was restored as an ordinary guest.' if $value;
        return undef;
    }
    # exposure_lines() decides on it, and a copy never starts by itself.
    return undef if $key eq 'onboot';
    $value = network($draft, $key, $value) // return undef if $key =~ /\Anet[0-9]/;
    my $harmless = $HARMLESS{ $key =~ s/[0-9]+\z//r };
    return if_allowed($draft, $key, $value) if !$harmless || $value !~ $harmless;
    # This tells the guest that it has gone back in time.
    return PVE::QemuServer::generate_uuid() if $key eq 'vmgenid' && $value ne '0';
    return $draft->{work}->{copy} ? for_copy($draft, $key, $value) : $value;
}

# Returns the configuration, or undef if Proxmox VE refuses it.
my sub parse($kind, $vmid, $text) {
    local $SIG{__WARN__} = sub(@) { };
    return scalar eval {
        my ($config, $schema);
        if ($kind eq 'vm') {
            $config = PVE::QemuServer::parse_vm_config("/qemu-server/$vmid.conf", $text, 1);
            $schema = PVE::QemuServer::json_config_properties({});
        } else {
            $config = PVE::LXC::Config::parse_pct_config("/lxc/$vmid.conf", $text, 1);
            $schema = PVE::LXC::Config->json_config_properties({});
        }
        # Unlike the API, the parsers check neither patterns nor lists of values.
        my @keys = grep { $schema->{$_} && $_ ne 'description' } keys %$config;
        my $object = { type => 'object', properties => { $schema->%{@keys} } };
        PVE::JSONSchema::validate({ $config->%{@keys} }, $object);
        $config;
    };
}

# Adds the disks that have no stored setting, so that the guest loses none.
my sub add_other_disks($draft, $config) {
    my $present = $draft->{present};
    my %is_used = map { source($config->{$_}) => 1 } grep { /$DRIVE_KEY/ } keys %$config;
    my @unused = map { source($present->{$_}) } grep { /\Aunused[0-9]/ } sort keys %$present;
    my $disks = PVE::Storage::Custom::Blockd::Guests::disks({ config => $present });
    for my $key (grep { !$is_used{ $disks->{$_} } } sort keys %$disks) {
        my $is_outside = !PVE::Storage::Custom::Blockd::Records::volume_of($disks->{$key});
        if (!$config->{$key} && ($is_outside || $draft->{uncaptured}->{$key})) {
            $config->{$key} = $present->{$key};
            push $draft->{notes}->@*, "The disk $key is not in the point, and keeps its present data.";
        } else {
            push @unused, $disks->{$key} if $disks->{$key} !~ m{\A/};
            push $draft->{notes}->@*, "The disk $key is not in the point, and was detached.";
        }
    }
    @unused = grep { !$is_used{$_} } uniq(@unused, $draft->{volids}->@*);
    $config->{"unused$_"} = $unused[$_] for keys @unused;
    return;
}

# Returns a hash with the keys config, firewall, notes and undecided. $volids has the volume ID for
# each disk of the work, and $present has the settings of the guest that is replaced, with a list
# for each key lxc.*. $baseline is undef, or a hash with the keys config and firewall.
sub build($work, $vmid, $volids, $present, $baseline = undef) {
    my $kind = $work->{record}->{kind};
    my ($lines, $settings) = split_lines($work->{record});
    my $draft = {
        work => $work,
        vmid => $vmid,
        volids => $volids,
        slots => { map { $work->{disks}->[$_]->{slot} => $volids->[$_] } keys @$volids },
        present => $present,
        baseline => $baseline,
        notes => [],
        undecided => [],
    };
    for my $setting (@$settings) {
        my $line = "$setting->[0]: " . (restored_value($draft, @$setting) // next);
        parse($kind, $vmid, $line) or reject("has a setting $setting->[0] that Proxmox VE refuses");
        push @$lines, $line;
    }
    push @$lines, exposure_lines($draft, $settings);
    my $firewall = firewall($draft);
    my $config = parse($kind, $vmid, join("\n", @$lines)) or reject('is refused by Proxmox VE');
    add_other_disks($draft, $config);
    return { config => $config, firewall => $firewall, $draft->%{qw(notes undecided)} };
}

1;
