package PVE::Storage::Custom::Blockd::Restore;

# The steps of a restore that change a guest in Proxmox VE. GuestWork in rows/guests.proto describes
# the work. No step starts a guest or frees a disk.
#
# A step can be repeated. The lock of a guest cannot say who holds it, so the same write adds a line
# to the guest's notes that names the job.

use v5.36;

use Digest::SHA qw(sha1_hex);
use File::Basename qw(dirname);
use JSON::PP qw(decode_json encode_json);
use List::Util qw(any first);

use PVE::Cluster;
use PVE::HA::Config;
use PVE::LXC;
use PVE::LXC::Config;
use PVE::QemuConfig;
use PVE::Tools;

use PVE::Storage::Custom::Blockd::Guests;
use PVE::Storage::Custom::Blockd::Owner;
use PVE::Storage::Custom::Blockd::Records;
use PVE::Storage::Custom::Blockd::Settings qw(refuse);

my sub class_of($is_vm) {
    return $is_vm ? 'PVE::QemuConfig' : 'PVE::LXC::Config';
}

my sub is_marked($work, $guest, $kind) {
    return PVE::Storage::Custom::Blockd::Records::marking_job($guest, $kind) == $work->{restore};
}

# Returns whether the guest only reserves its ID for this restore.
my sub is_stub($work, $guest) {
    return is_marked($work, $guest, 'Reserved') && !any { $_ ne 'lock' } keys $guest->{config}->%*;
}

my sub is_ours($work, $guest) {
    return is_stub($work, $guest) || is_marked($work, $guest, 'Locked');
}

# Returns the guest with this ID, or without an ID, the stub that an earlier attempt has left.
my sub find($work, $vmid) {
    my $guest = first { $vmid ? $_->{id} == $vmid : is_stub($work, $_) }
        PVE::Storage::Custom::Blockd::Guests::list();
    die "guest $guest->{id} is on the host $guest->{node}\n" if $guest && !$guest->{is_local};
    return $guest;
}

# The ID of a deleted guest is not free, because that guest may yet be restored.
my sub free_id($work) {
    my %is_taken = map { $_->{id} => 1 } PVE::Storage::Custom::Blockd::Guests::list();
    $is_taken{$_} = 1 for map { /\b(?:vm|base)-([0-9]+)/ } $work->{guests}->@*, keys $work->{volumes}->%*;
    my $range = PVE::Cluster::cfs_read_file('datacenter.cfg')->{'next-id'} // {};
    for my $vmid (($range->{lower} // 100) .. ($range->{upper} // 1_000_000) - 1) {
        return $vmid if !$is_taken{$vmid} && !PVE::HA::Config::vm_is_ha_managed($vmid);
    }
    return refuse('refused', 'Proxmox VE has no free ID', 'choose one with --as');
}

# Returns the volume ID for a name in blockd, or undef if no storage contains it.
my sub volid_of($volume) {
    my $prefixes = PVE::Storage::Custom::BlockdPlugin->prefixes();
    for my $storeid (sort keys %$prefixes) {
        return "$storeid:$1" if $volume =~ /\A\Q$prefixes->{$storeid}\E((?:vm|base)-[0-9]+-[\w.-]+)\z/a;
    }
    return undef;
}

my sub prefix_for($work, $disk) {
    my $prefixes = PVE::Storage::Custom::BlockdPlugin->prefixes();
    my @ids = sort keys %$prefixes;
    my ($original) = (volid_of($disk->{volume}) // '') =~ /\A([^:]+)/;
    my $storeid = $work->{storage} // $original // (@ids == 1 ? $ids[0] : '');
    my $fix = @ids ? "add --storage with one of: @ids" : 'run: pvesm add blockd NAME';
    return $prefixes->{$storeid}
        // refuse('refused', "no blockd storage was found for $disk->{volume}", $fix);
}

# Returns the names that the restored volumes must get.
my sub choose_names($work, $vmid) {
    my @disks = $work->{disks}->@*;
    my @current = $work->{copy} ? () : $work->{current}->@*;
    my (@names, %is_chosen);
    # The ID comes first, because a disk may have moved to another slot since the point.
    for my $key (qw(volume_id slot volume)) {
        for my $index (grep { !$names[$_] && $disks[$_]->{$key} } keys @disks) {
            my $same = first { $_->{$key} eq $disks[$index]->{$key} && !$is_chosen{ $_->{volume} } } @current;
            $is_chosen{ $names[$index] = $same->{volume} } = 1 if $same;
        }
    }
    for my $index (grep { !$names[$_] } keys @disks) {
        my $disk = $disks[$index];
        my $stem = prefix_for($work, $disk) . "vm-$vmid-disk-";
        my $number = ($disk->{volume} =~ /-disk-([0-9]{1,6})\z/)[0] // 0;
        # A disk that was detached since the point keeps its name.
        my $own_id = $work->{copy} ? 0 : $disk->{volume_id};
        $number++
            while $is_chosen{"$stem$number"} || ($work->{volumes}->{"$stem$number"} // $own_id) != $own_id;
        $is_chosen{ $names[$index] = "$stem$number" } = 1;
    }
    return \@names;
}

# Returns the guest with whose networks and firewall those of the point are compared, or undef.
my sub baseline($work, $guest) {
    if ($work->{copy}) {
        my $stored = $work->{record};
        $guest = first { $_->{id} == $stored->{vmid} } PVE::Storage::Custom::Blockd::Guests::list();
    }
    return undef if !$guest || is_stub($work, $guest);
    my $file = PVE::Storage::Custom::Blockd::Records::firewall_file($guest->{id});
    return { config => $guest->{config}, firewall => PVE::Storage::Custom::Blockd::Owner::read_file($file) // '' };
}

my sub build($work, $vmid, $names, $guest) {
    my $fix = 'add its storage to Proxmox VE, or add --copy';
    my @volids = map { volid_of($_) // refuse('refused', "no storage contains $_", $fix) } @$names;
    my $present = { $guest ? $guest->{config}->%* : () };
    # These keys can repeat, so each gets the list of its values.
    for my $line ($guest ? $guest->{lines}->@* : ()) {
        push $present->{$1}->@*, $2 if $line =~ /\A(lxc\.[a-z0-9_.-]+)(?::|\s*=)\s*(.*\S|)\s*\z/a;
    }
    # The settings of a VM would make a container privileged, because they lack the line that prevents it.
    refuse('reused', "guest $vmid is of another kind now", 'add --copy')
        if $guest && ($guest->{is_vm} xor $work->{record}->{kind} eq 'vm');
    return PVE::Storage::Custom::Blockd::Settings::build($work, $vmid, \@volids, $present, baseline($work, $guest));
}

my sub check_stopped($work, $guest) {
    my ($vmid, $config) = $guest->@{qw(id config)};
    my $tool = $guest->{is_vm} ? 'qm' : 'pct';
    my $is_running =
        $guest->{is_vm}
        ? PVE::Storage::Custom::Blockd::Guests::is_running_vm($guest)
        : PVE::LXC::check_running($vmid);
    refuse('in_use', "guest $vmid is running", "add --copy, or first run: $tool shutdown $vmid")
        if $is_running;
    refuse('in_use', "guest $vmid is hibernated", 'add --copy, or resume it and shut it down')
        if $config->{vmstate};
    refuse('in_use', "guest $vmid is a template", 'add --copy') if $config->{template};
    refuse('in_use', "guest $vmid is locked", "wait for its task, or if it has none, run: $tool unlock $vmid")
        if $config->{lock} && !($config->{lock} eq 'create' && is_ours($work, $guest));
    return;
}

my sub is_same_guest($work, $present) {
    if (my $stored = $work->{record}) {
        return 0 if $stored->{kind} ne $present->{kind};
        return $stored->{uuid} eq $present->{uuid} if $stored->{uuid} && $present->{uuid};
    }
    my %is_current = map { $_->{volume} => 1 } $work->{current}->@*;
    return any { $is_current{ $_->{volume} } } $present->{disks}->@*;
}

# Writes the configuration, and locks it if it gets a mark.
my sub write_config($class, $vmid, $config, $mark = undef) {
    my @notes = split(/\n/, delete($config->{description}) // '');
    @notes = ((grep { !/\A$PVE::Storage::Custom::Blockd::Records::MARK\z/ } @notes), $mark // ());
    $config->{description} = join("\n", @notes) if @notes;
    delete $config->{lock} if ($config->{lock} // '') eq 'create';
    $config->{lock} = 'create' if $mark;
    $class->write_config($vmid, $config);
    return;
}

my sub write_file($file, $text) {
    utf8::downgrade($text);
    mkdir(dirname($file));
    PVE::Tools::file_set_contents($file, $text);
    return;
}

my sub prepare($work, $class, $vmid, $guest) {
    my $present;
    if ($guest && !is_stub($work, $guest)) {
        refuse('reused', "guest $vmid already exists", 'choose another ID with --as') if $work->{copy};
        $present = PVE::Storage::Custom::Blockd::Records::record($guest);
        refuse('reused', "another guest has the ID $vmid now", 'add --copy')
            if !is_same_guest($work, $present);
        check_stopped($work, $guest);
    }
    refuse('in_use', "the ID $vmid is a resource of high availability", 'choose another ID with --as')
        if $work->{copy} && PVE::HA::Config::vm_is_ha_managed($vmid);
    my $stop = "ha-manager set $vmid --state stopped";
    refuse('in_use', "high availability would start guest $vmid", "add --copy, or first run: $stop")
        if PVE::HA::Config::vm_is_ha_managed($vmid, 'started');

    my $names = choose_names($work, $vmid);
    my $undecided = $work->{record} ? build($work, $vmid, $names, $guest)->{undecided} : [];
    return (undecided => $undecided) if @$undecided;
    if ($present) {
        write_config($class, $vmid, $class->load_config($vmid), "Locked by blockd job j$work->{restore}");
    } elsif (!$guest && $work->{record}) {
        PVE::Cluster::check_vmid_unused($vmid);
        write_config($class, $vmid, {}, "Reserved by blockd job j$work->{restore}");
    }
    return (names => $names, record => $present);
}

my sub abort($work, $class, $vmid, $guest) {
    return if !$guest || !is_ours($work, $guest);
    if (is_stub($work, $guest)) {
        unlink(PVE::Storage::Custom::Blockd::Records::firewall_file($vmid));
        $class->destroy_config($vmid);
    } else {
        write_config($class, $vmid, $class->load_config($vmid));
    }
    return;
}

# A snapshot of Proxmox VE needs the volumes on which it was taken. Returns the file that keeps the
# snapshots of these volumes, given as names with IDs, while other volumes have their names.
my sub snapshots_file($vmid, %ids) {
    my $hash = sha1_hex(map { "$_=" . ($ids{$_} // 0) . "\n" } sort keys %ids);
    return "$PVE::Storage::Custom::Blockd::Owner::PVE_DIR/priv/blockd-$vmid-snapshots-$hash.json";
}

# Carries the snapshots of Proxmox VE over to $config. If the restore drops anything that no record
# has, this keeps the old file, and returns a note.
my sub keep_sections($work, $class, $guest, $config) {
    my $old = $class->load_config($guest->{id});
    my @dropped;
    if (!$work->{swapped}) {
        $config->{$_} = $old->{$_} for grep { $old->{$_} } qw(snapshots parent);
    } elsif (($old->{snapshots} // {})->%*) {
        push @dropped, 'snapshots of Proxmox VE';
        my %replaced = map { $_->{volume} => $_->{volume_id} } $work->{current}->@*;
        my %sections = $old->%{ grep { $old->{$_} } qw(snapshots parent) };
        write_file(snapshots_file($guest->{id}, %replaced), encode_json(\%sections));
    }
    push @dropped, 'pending changes' if ($old->{pending} // {})->%*;
    push @dropped, 'previous settings'
        if !PVE::Storage::Custom::Blockd::Records::record($guest)->{configuration};
    return if !@dropped;
    my $dir = "$PVE::Storage::Custom::Blockd::Owner::PVE_DIR/priv";
    my $file = "$dir/blockd-$guest->{id}-before-j$work->{restore}.conf";
    write_file($file, PVE::Storage::Custom::Blockd::Owner::read_file($guest->{file}));
    return 'The ' . join(' and the ', @dropped) . " were removed from the configuration, and are in $file.";
}

my sub finish($work, $class, $vmid, $guest) {
    my @notes;
    if (!$work->{record}) {
        abort($work, $class, $vmid, $guest);
        return if !$guest;
    } elsif ($guest && is_ours($work, $guest)) {
        check_stopped($work, $guest);
        my $built = build($work, $vmid, $work->{names}, $guest);
        return (undecided => $built->{undecided}) if $built->{undecided}->@*;
        @notes = $built->{notes}->@*;
        push @notes, keep_sections($work, $class, $guest, $built->{config}) if !is_stub($work, $guest);
        # The rules must be in place before the guest can start.
        my $rules = $built->{firewall};
        write_file(PVE::Storage::Custom::Blockd::Records::firewall_file($vmid), $rules) if length($rules);
        my $file = snapshots_file($vmid, $work->{volumes}->%{ $work->{names}->@* });
        my $returned = $work->{swapped} && PVE::Storage::Custom::Blockd::Owner::read_file($file);
        write_config($class, $vmid, { $built->{config}->%*, decode_json($returned || '{}')->%* });
        unlink($file);
    } else {
        # An earlier attempt may have finished.
        my @values = $guest ? values $guest->{config}->%* : ();
        my %has = map { PVE::Storage::Custom::Blockd::Guests::source($_) => 1 } @values;
        refuse('refused', "guest $vmid was changed or removed during its restore", 'restore it again')
            if any { !$has{ volid_of($_) // $_ } } $work->{names}->@*;
    }
    return (notes => \@notes, record => PVE::Storage::Custom::Blockd::Records::record(find($work, $vmid)));
}

# Takes the step with this name. The type Answer of blockd-backup explains the result.
sub step($name, $work) {
    # The number becomes a part of a path and of the guest's notes.
    die "the job has no number\n" if $work->{restore} !~ /\A[0-9]{1,20}\z/;
    PVE::Cluster::cfs_update(1);
    PVE::Cluster::check_cfs_quorum(0);
    my $owner = PVE::Storage::Custom::Blockd::Owner::identity();
    die "this host is in another Proxmox VE cluster\n" if ($work->{owner} // $owner) ne $owner;
    my $guest = find($work, $work->{vmid});
    return { owner => $owner } if !$guest && $name eq 'abort';

    my $vmid = $guest ? $guest->{id} : $work->{vmid} // free_id($work);
    refuse('refused', "$vmid is not a valid ID of a guest", 'choose one from 100 to 999999999 with --as')
        if $vmid !~ /\A[1-9][0-9]{2,8}\z/;
    my $class = class_of($guest ? $guest->{is_vm} : $work->{record} && $work->{record}->{kind} eq 'vm');
    my $step = { prepare => \&prepare, finish => \&finish, abort => \&abort }->{$name};
    my $locked = sub(@) {
        my $found = find($work, $vmid);
        die "another task has just created guest $vmid\n" if $found && !$guest;
        return { owner => $owner, vmid => int($vmid), $step->($work, $class, $vmid, $found) };
    };
    return $class->lock_config($vmid, $locked);
}

1;
