package PVE::Storage::Custom::BlockdPlugin;

=head1 NAME

PVE::Storage::Custom::BlockdPlugin - Proxmox VE storage on a blockd cluster

=head1 SYNOPSIS

    pvesm add blockd NAME

=head1 DESCRIPTION

Each Proxmox VE volume is a blockd volume of the same name. The plugin keeps its state in labels,
and does its work by running C<blockctl>. In this file, C<$volname> is the name in Proxmox VE,
C<$volume> is the name in blockd, which may have a project and a prefix, and C<$export> is a volume
or C<VOLUME@SNAPSHOT>.

A template is always read through its snapshot C<__base__>, which any number of nodes can open. As
with LVM-thin, the name of a linked clone does not mention its template. A deleted template stays in
blockd's trash for as long as it has clones.

The methods are documented in L<PVE::Storage::Plugin>. New versions of the storage API append
parameters to them, so their signatures end with C<@>.

=cut

use v5.36;

use List::Util qw(max min);
use POSIX qw(ceil);

use PVE::Storage::Custom::Blockd::Access;
use PVE::Storage::Custom::Blockd::Blockctl qw(blockctl is_outage local_node);
use PVE::Storage::Custom::Blockd::BlockSize;
use PVE::Storage::Custom::Blockd::Caller;
use PVE::Storage::Custom::Blockd::Device;
use PVE::Storage::Custom::Blockd::Guests;
use PVE::Storage::Custom::Blockd::Hibernation;
use PVE::Storage::Custom::Blockd::Labels;
use PVE::Storage::Custom::Blockd::LastStatus;
use PVE::Storage::Custom::Blockd::Leftovers;
use PVE::Storage::Custom::Blockd::Owner;
use PVE::Storage::Custom::Blockd::Qemu;
use PVE::Storage::Custom::Blockd::QueueLimits;
use PVE::Storage::Custom::Blockd::TemporaryDevice;
use PVE::Storage::Custom::Blockd::Tpm;
use PVE::Storage::Custom::Blockd::Wait;

use parent qw(PVE::Storage::Plugin);

use constant {
    NEWEST_API => 17,
    BASE_SNAPSHOT => '__base__',
    SECTOR_BYTES => 512,
    MIN_VOLUME_BYTES => 4096,
    NAME_IN_USE => 'E1008',
    NAME_ATTEMPTS => 20,
};

# pvestatd queries all storages in turn, so one that hangs makes the whole node look unknown.
our $STATUS_TIMEOUT = 0.4;

my $VOLNAME = qr/(vm|base)-([0-9]+)-[A-Za-z0-9_.-]+/;

my %FEATURES = (
    snapshot => { current => 1, snap => 1 },
    clone => { base => 1, snap => 1 },
    template => { current => 1 },
    copy => { base => 1, current => 1, snap => 1 },
    sparseinit => { base => 1, current => 1 },
    rename => { current => 1 },
);

push @PVE::Storage::Plugin::SHARED_STORAGE, 'blockd';

# Names

# Returns what precedes the names of Proxmox VE in blockd, which is [PROJECT/][PREFIX.].
my sub prefix($scfg) {
    my ($project, $prefix) = $scfg->@{qw(blockd-project blockd-prefix)};
    return (defined($project) ? "$project/" : '') . (defined($prefix) ? "$prefix." : '');
}

my sub volume_name($scfg, $volname) {
    return prefix($scfg) . (__PACKAGE__->parse_volname($volname))[1];
}

# Every method that opens or changes an existing volume calls this first.
my sub check_owner($storeid, $scfg, $volname, %options) {
    my $volume = volume_name($scfg, $volname);
    return PVE::Storage::Custom::Blockd::Owner::check("$storeid:$volname", $volume, %options);
}

my sub is_base($volname) {
    return scalar($volname =~ /^base-/);
}

my sub export_name($scfg, $volname, $snapname) {
    # A clone from a snapshot also activates the cloud-init volume, which has no snapshots.
    $snapname = undef if $volname =~ /^vm-\d+-cloudinit\z/;
    $snapname ||= BASE_SNAPSHOT if is_base($volname);
    return join('@', volume_name($scfg, $volname), $snapname || ());
}

my sub uses_device($scfg, $volname) {
    # Proxmox VE deactivates the volume for a VM's memory while QEMU still has it open.
    return $scfg->{'blockd-kernel'} && $volname !~ /^vm-\d+-state-/;
}

# Calls $create with unused disk names of the guest until it returns true, and returns that name.
# There is no lock: $create returns false if another process has taken the name meanwhile.
my sub with_free_name($storeid, $scfg, $vmid, $kind, $create) {
    for my $attempt (0 .. NAME_ATTEMPTS - 1) {
        my $images = __PACKAGE__->list_images($storeid, $scfg, $vmid);
        my %used = map { $_->{volid} =~ /-disk-(\d+)\z/ ? ($1 => 1) : () } @$images;
        my @free = grep { !$used{$_} } 0 .. @$images + 64;
        # Competing processes spread out, or only one of them would succeed in each round.
        my $volname = "$kind-$vmid-disk-" . $free[rand(min(4**$attempt, 64))];
        return $volname if $create->($volname);
    }
    die "blockd: cannot find a free disk name for guest $vmid; fix: try again\n";
}

# Like with_free_name(), unless $volname is given. $command returns the parameters for blockctl()
# that create a volume with the name that it is given.
my sub create_named($storeid, $scfg, $vmid, $volname, $command) {
    if ($volname) {
        die "illegal name '$volname' - should be 'vm-$vmid-*'\n" if $volname !~ /^vm-\Q$vmid\E-/;
        blockctl($command->(volume_name($scfg, $volname)));
        return $volname;
    }
    my $create = sub($name) {
        return blockctl($command->(volume_name($scfg, $name)), tolerate => [NAME_IN_USE]);
    };
    return with_free_name($storeid, $scfg, $vmid, 'vm', $create);
}

my sub size_option($bytes) {
    return sprintf('--size=%dB', max(MIN_VOLUME_BYTES, ceil($bytes / SECTOR_BYTES) * SECTOR_BYTES));
}

# Without these options, the class, the project or the source of a clone decides.
my sub property_options($scfg) {
    my @properties = split(' ', $scfg->{'blockd-properties'} // '');
    push @properties, 'encryption=on' if $scfg->{'blockd-encrypt'};
    # The disk of a stopped guest must not expire because of its class or project.
    push @properties, 'expires_after=none' if !grep { /^expires[-_]after=/ } @properties;
    return map { "--set=$_" } @properties;
}

my sub volume_options($scfg) {
    my @given = grep { defined($scfg->{"blockd-$_"}) } qw(class copies);
    return ((map { "--$_=" . $scfg->{"blockd-$_"} } @given), property_options($scfg));
}

# Configuration

sub api(@) {
    # Proxmox VE rejects a newer version than its own, and warns about an older one.
    return min(PVE::Storage::APIVER(), NEWEST_API);
}

sub type(@) {
    return 'blockd';
}

sub plugindata($class, @) {
    my @content = (qw(images rootdir), $class->api() >= 17 ? qw(vm-vol ct-vol vm-state) : ());
    return {
        content => [{ map { $_ => 1 } @content }, { images => 1, rootdir => 1 }],
        format => [{ raw => 1 }, 'raw'],
        meta => { 'display-name' => 'blockd' },
        'advanced-properties' =>
            { map { ("blockd-$_" => 1) } qw(kernel prefix project properties) },
        # The storage is always shared, and the dialogs of built-in storages omit bwlimit too.
        'hidden-properties' => { shared => 1, bwlimit => 1 },
        'sensitive-properties' => {},
    };
}

sub properties(@) {
    return {
        'blockd-class' => {
            title => 'Class',
            description => 'The blockd class of new volumes, which can set their pool, copies and'
                . ' I/O limits. `blockctl class list` shows the effects of each.',
            type => 'string',
            pattern => '[A-Za-z0-9_][A-Za-z0-9_.-]*',
            maxLength => 128,
        },
        'blockd-copies' => {
            title => 'Copies',
            description => 'Number of copies of new volumes. By default that of the class or'
                . ' project, or else three, or one per host while fewer hosts have drives.',
            type => 'integer',
            minimum => 1,
            maximum => 5,
        },
        'blockd-encrypt' => {
            title => 'Encrypt',
            description => 'Encrypt new volumes, even if their class or project does not. The'
                . ' blockd cluster needs a key file.',
            type => 'boolean',
            default => 0,
        },
        'blockd-kernel' => {
            title => 'Kernel Block Devices',
            description => "Give VMs kernel block devices instead of using QEMU's NBD client.",
            type => 'boolean',
            default => 0,
        },
        'blockd-prefix' => {
            title => 'Volume Prefix',
            description => 'Name the volumes PREFIX.vm-ID-disk-N in blockd, so that several'
                . ' storages can share one cluster.',
            type => 'string',
            pattern => '[A-Za-z0-9][A-Za-z0-9_-]*',
            maxLength => 32,
        },
        'blockd-properties' => {
            title => 'Properties',
            description => 'Properties of new volumes, as KEY=VALUE with spaces between them.'
                . ' They override the class and the project.',
            type => 'string',
            pattern => '[a-z_]+=\S+(?: [a-z_]+=\S+)*',
        },
        'blockd-project' => {
            title => 'Project',
            description => 'The blockd project that owns the volumes. Its quota is the size of'
                . ' the storage.',
            type => 'string',
            pattern => '[A-Za-z0-9_][A-Za-z0-9_.-]*',
            maxLength => 32,
        },
    };
}

sub options(@) {
    my @optional = qw(nodes disable shared content bwlimit);
    push @optional, map { "blockd-$_" } qw(class copies encrypt kernel properties);
    return {
        (map { $_ => { optional => 1 } } @optional),
        (map { $_ => { optional => 1, fixed => 1 } } qw(blockd-prefix blockd-project)),
    };
}

# Without this, a misspelled name would be noticed only when the first disk is created.
my sub check_definitions($storeid, $scfg) {
    for my $kind (qw(project class)) {
        my $name = $scfg->{"blockd-$kind"} // next;
        blockctl("use $kind $name for storage '$storeid'", [$kind, 'show', $name]);
    }
    if (defined($scfg->{'blockd-properties'})) {
        my @create = (qw(volume create --dry-run --size=1MiB), volume_name($scfg, "vm-100-check-$$"));
        blockctl("use the properties of storage '$storeid'", [@create, volume_options($scfg)]);
    }
    return;
}

sub on_add_hook($class, $storeid, $scfg, @) {
    # A storage without a prefix would take these volumes for disks of the guest with that number.
    die "blockd: the prefix of storage '$storeid' looks like the name of a disk;"
        . " fix: choose a --blockd-prefix that does not start with vm- or base-\n"
        if ($scfg->{'blockd-prefix'} // '') =~ /^(?:vm|base)-/;

    # Each storage would list the other's disks as unreferenced, and offer to delete them.
    my $storages = PVE::Storage::config()->{ids};
    for my $id (grep { $_ ne $storeid && $storages->{$_}->{type} eq 'blockd' } keys %$storages) {
        die "blockd: storage '$storeid' would contain the same volumes as '$id';"
            . " fix: give it another --blockd-prefix or --blockd-project\n"
            if prefix($storages->{$id}) eq prefix($scfg);
    }
    return check_definitions($storeid, $scfg);
}

sub on_update_hook($class, $storeid, $changes, @) {
    my $scfg = PVE::Storage::config()->{ids}->{$storeid} // {};
    # This hook does not learn which options are being deleted, so only fixed ones can be added.
    return check_definitions($storeid, $changes) if !defined($changes->{'blockd-properties'});
    return check_definitions($storeid, { $scfg->%{qw(blockd-prefix blockd-project)}, %$changes });
}

# Replaces on_update_hook() from API version 13 on. The Edit dialog also submits unchanged fields,
# and checking those would make it impossible to disable the storage while the cluster is down.
sub on_update_hook_full($class, $storeid, $scfg, $changes, $deleted = undef, @) {
    my %updated = (%$scfg, %$changes);
    delete(@updated{ ($deleted // [])->@* });
    my @changed = grep { defined($updated{$_}) && $updated{$_} ne ($scfg->{$_} // '') }
        qw(blockd-class blockd-properties);
    check_definitions($storeid, \%updated) if @changed;
    return;
}

# The storage

sub activate_storage($class, $storeid, @) {
    PVE::Storage::Custom::Blockd::BlockSize::install();
    PVE::Storage::Custom::Blockd::QueueLimits::install();
    # This precedes every status(), so it must not wait for the cluster.
    die "blockd: storage '$storeid' needs blockd on this host;"
        . " fix: run 'blockctl cluster join TOKEN', or 'systemctl start blockd'\n"
        if !-S $PVE::Storage::Custom::Blockd::Qemu::NBD_SOCKET;
    return 1;
}

sub deactivate_storage(@) {
    return 1;
}

# metad makes each operation atomic, and with_free_name() resolves races for names.
sub cluster_lock_storage($class, $storeid, $shared, $timeout, $function, @parameters) {
    return scalar($function->(@parameters));
}

my sub query_capacity($storeid, @options) {
    my $action = "get the status of storage '$storeid'";
    return blockctl($action, ['df', @options], timeout => $STATUS_TIMEOUT);
}

sub status($class, $storeid, $scfg, @) {
    # Even an empty project makes df describe new volumes instead of the whole cluster.
    my @options = ('--project=' . ($scfg->{'blockd-project'} // ''), volume_options($scfg));
    my @last = PVE::Storage::Custom::Blockd::LastStatus::load($storeid, "@options");
    my $space = eval { query_capacity($storeid, @options) };
    my $error = $@;
    return (@last, 1) if @last && (!$space || $space->{provisional});
    if (!$space) {
        die $error if is_outage($error);
        # The class, project or pool admits no new disks, but the existing ones remain usable.
        my $whole = eval { blockctl('get the capacity', ['df'], timeout => $STATUS_TIMEOUT) }
            or die $error;
        warn $error;
        return ($whole->{usable_bytes}, 0, $whole->{usable_bytes}, 1);
    }

    my @bytes = $space->@{qw(size_bytes available_bytes used_bytes)};
    PVE::Storage::Custom::Blockd::LastStatus::save($storeid, "@options", @bytes)
        if !$space->{provisional};
    return (@bytes, 1);
}

sub get_identity($class, $scfg, $storeid, @) {
    my $status = blockctl("identify storage '$storeid'", [qw(status)]);
    return join('/', $status->{cluster}, grep { length } prefix($scfg) =~ s/\.\z//r);
}

# Volumes

# Returns the prefix of each blockd storage, by its ID. This is not part of the storage API.
sub prefixes($class) {
    my $storages = PVE::Storage::config()->{ids};
    my @ids = grep { $storages->{$_}->{type} eq 'blockd' } keys %$storages;
    return { map { $_ => prefix($storages->{$_}) } @ids };
}

# For blockd-pve-labels.service, and not part of the storage API. Returns a message for each failure.
sub update_labels($class) {
    my $prefixes = $class->prefixes();
    return if !%$prefixes;
    return PVE::Storage::Custom::Blockd::Labels::update_all($prefixes);
}

sub parse_volname($class, $volname, @) {
    my ($name, $kind, $vmid) = $volname =~ /^($VOLNAME)\z/
        or die "unable to parse blockd volume name '$volname'\n";
    my $vtype =
        $class->can('guest_volume_vtype') ? $class->guest_volume_vtype('raw', $name) : 'images';
    return ($vtype, $name, $vmid, undef, undef, $kind eq 'base' ? 1 : undef, 'raw');
}

# The nodes report this figure by themselves, so it costs no scan. It includes the snapshots, but
# Proxmox VE expects no more than the size.
my sub used_bytes($volume) {
    return min($volume->{used_bytes} // 0, $volume->{size_bytes});
}

sub list_images($class, $storeid, $scfg, $vmid = undef, $vollist = undef, @) {
    my ($prefix, @images) = prefix($scfg);
    my $identity = PVE::Storage::Custom::Blockd::Owner::identity();
    my %wanted = map { $_ => 1 } ($vollist // [])->@*;
    for my $volume (blockctl("list storage '$storeid'", [qw(volume list)])->{volumes}->@*) {
        my ($volname, undef, $owner) = $volume->{name} =~ /^\Q$prefix\E($VOLNAME)\z/ or next;
        next if PVE::Storage::Custom::Blockd::Owner::is_foreign($volume, $identity);
        my $volid = "$storeid:$volname";
        next if $vollist ? !$wanted{$volid} : defined($vmid) && $owner ne $vmid;
        my %sizes = (size => $volume->{size_bytes}, used => used_bytes($volume));
        push @images, { volid => $volid, vmid => int($owner), %sizes, format => 'raw' };
    }
    return \@images;
}

sub volume_size_info($class, $scfg, $storeid, $volname, $timeout = undef, @) {
    my $volume = volume_name($scfg, $volname);
    # If this fails for its cloud-init drive, a starting VM tries to create that drive again.
    PVE::Storage::Custom::Blockd::Wait::until_reachable($volume) if !$timeout;
    my @show = (qw(volume show), $volume, '--chunks=0');
    my $shown = blockctl("get the size of volume $volume", \@show, timeout => $timeout);
    my $used = used_bytes($shown);
    my @info = ($shown->{size_bytes}, 'raw', $used, undef, int($shown->{created_ms} / 1000));
    return wantarray ? @info : $info[0];
}

sub volume_has_feature($class, $scfg, $feature, $storeid, $volname, $snapname = undef, @) {
    my $kind = $snapname ? 'snap' : is_base($volname) ? 'base' : 'current';
    return ($FEATURES{$feature} // {})->{$kind};
}

sub alloc_image($class, $storeid, $scfg, $vmid, $format, $volname, $kib, @) {
    die "unsupported format '$format' - blockd volumes are raw\n" if $format ne 'raw';
    my @options = (size_option($kib * 1024), volume_options($scfg));
    push @options, PVE::Storage::Custom::Blockd::Labels::options_for_empty();
    # Proxmox VE allocates a disk on the node of its guest. A local copy is only a preference, so
    # the disk is also created while blockd restarts here.
    push @options, map { "--near=$_->{name}" } eval { local_node() };
    my $command = sub($name) { ("create volume $name", [qw(volume create), $name, @options]) };
    return create_named($storeid, $scfg, $vmid, $volname, $command);
}

sub free_image($class, $storeid, $scfg, $volname, @) {
    my $volume = volume_name($scfg, $volname);
    PVE::Storage::Custom::Blockd::Device::remove_all($volume);
    my $shown = check_owner($storeid, $scfg, $volname, missing_ok => 1) or return undef;
    # By the time the volume is restored from the trash, another guest may have this ID.
    PVE::Storage::Custom::Blockd::Labels::leave_group($shown);
    my $is_temporary = PVE::Storage::Custom::Blockd::Guests::is_temporary($volname);
    my @options = ('--with-snapshots', $is_temporary ? '--now' : '--to-trash');
    blockctl("delete volume $volume", [qw(volume delete), $volume, @options], missing_ok => 1);
    return undef;
}

sub volume_resize($class, $scfg, $storeid, $volname, $size, $running, $snapname = undef, @) {
    check_owner($storeid, $scfg, $volname);
    my $volume = volume_name($scfg, $volname);
    die "blockd: cannot resize $volume: snapshots and templates are read-only;"
        . " fix: clone it, and resize the clone\n"
        if $snapname || is_base($volname);
    PVE::Storage::Custom::Blockd::Qemu::grow("$storeid:$volname", $volume, int($size));
    return 1;
}

sub rename_volume($class, $scfg, $storeid, $volname, $vmid, $new_volname = undef, @) {
    my $shown = check_owner($storeid, $scfg, $volname);
    my $old = volume_name($scfg, $volname);
    PVE::Storage::Custom::Blockd::Device::remove_all($old);
    $vmid = ($class->parse_volname($new_volname))[2] if $new_volname;
    my $command = sub($new) { ("rename volume $old to $new", [qw(volume rename), $old, $new]) };
    PVE::Storage::Custom::Blockd::Labels::leave_group($shown);
    $new_volname = create_named($storeid, $scfg, $vmid, $new_volname, $command);

    # Proxmox VE must learn the new name in any case. update_labels() makes up for a failure.
    my $renamed = { name => volume_name($scfg, $new_volname) };
    eval { PVE::Storage::Custom::Blockd::Labels::set($renamed, 'pve.guest' => $vmid); 1 } or warn $@;
    return "$storeid:$new_volname";
}

# Templates and linked clones

sub create_base($class, $storeid, $scfg, $volname, @) {
    check_owner($storeid, $scfg, $volname);
    die "blockd: volume $volname is a template already\n" if is_base($volname);
    my $base_volname = $volname =~ s/^vm-/base-/r;
    my ($volume, $base) = map { volume_name($scfg, $_) } $volname, $base_volname;
    my ($action, $snapshot) = ("convert volume $volume to a template", "$volume\@" . BASE_SNAPSHOT);

    # The rename comes last, so that the guest's configuration is still valid after a failure. An
    # earlier failure may have left a snapshot with older data.
    PVE::Storage::Custom::Blockd::Device::remove_all($volume);
    blockctl($action, [qw(snapshot delete), $snapshot], missing_ok => 1);
    blockctl($action, [qw(snapshot create), $snapshot]);
    blockctl($action, [qw(volume rename), $volume, $base]);
    return $base_volname;
}

sub clone_image($class, $scfg, $storeid, $volname, $vmid, $snapname = undef, @) {
    check_owner($storeid, $scfg, $volname, unclaimed_ok => 1);
    my $source = export_name($scfg, $volname, $snapname);
    die "blockd: cannot clone volume $source: it is neither a template nor a snapshot;"
        . " fix: create a full clone\n"
        if $source !~ /\@/;
    # Without a class, a clone is configured like its source.
    my @options =
        defined($scfg->{'blockd-class'}) ? volume_options($scfg) : property_options($scfg);
    push @options, PVE::Storage::Custom::Blockd::Labels::options($vmid, undef);
    my $command = sub($name) { ("clone $source", [qw(volume clone), $source, $name, @options]) };
    return create_named($storeid, $scfg, $vmid, undef, $command);
}

# Access by guests

sub path($class, $scfg, $volname, $storeid = undef, $snapname = undef, @) {
    my ($vtype, undef, $vmid) = $class->parse_volname($volname);
    my $export = export_name($scfg, $volname, $snapname);
    my $form = PVE::Storage::Custom::Blockd::Caller::path_form();
    my $path;
    if (uses_device($scfg, $volname)) {
        $path = PVE::Storage::Custom::Blockd::Device::path($export);
    } elsif ($form eq 'device') {
        $path = $class->map_volume($storeid, $scfg, $volname, $snapname);
    } elsif ($form eq 'temporary-device') {
        check_owner($storeid, $scfg, $volname);
        $path = PVE::Storage::Custom::Blockd::TemporaryDevice->new($export);
    } else {
        $path = PVE::Storage::Custom::Blockd::Qemu::path($export, $form);
    }
    return wantarray ? ($path, $vmid, $vtype) : $path;
}

sub filesystem_path($class, $scfg, $volname, $snapname = undef, @) {
    return $class->path($scfg, $volname, undef, $snapname);
}

sub qemu_blockdev_options($class, $scfg, $storeid, $volname, $ = undef, $options = undef, @) {
    my $export = export_name($scfg, $volname, $options->{'snapshot-name'});
    # qemu-server 9 asks for this only if TPM state is not raw or is on iSCSI. Should that change,
    # both nodes would write to the volume.
    die "blockd: cannot migrate the TPM state $storeid:$volname: this version of Proxmox VE opens it"
        . " with qemu-storage-daemon; fix: upgrade blockd-pve, or shut the VM down first\n"
        if PVE::Storage::Custom::Blockd::Tpm::incoming_owner_file("$storeid:$volname");
    return PVE::Storage::Custom::Blockd::Qemu::blockdev($export) if !uses_device($scfg, $volname);
    my $device = PVE::Storage::Custom::Blockd::Device::path($export);
    return { driver => 'host_device', filename => $device };
}

sub activate_volume($class, $storeid, $scfg, $volname, $snapname = undef, @) {
    my $export = export_name($scfg, $volname, $snapname);
    my $volid = "$storeid:$volname";
    my $owner_file = PVE::Storage::Custom::Blockd::Tpm::incoming_owner_file($volid);
    my $check_owner = sub { check_owner($storeid, $scfg, $volname, unclaimed_ok => 1) };
    if ($export =~ /\@/) {
        # Any node may read a snapshot.
        $check_owner->();
    } else {
        # The swtpm of an earlier migration must not share the device with the new one.
        PVE::Storage::Custom::Blockd::Device::remove($export) if $owner_file;
        my $shown;
        my $acquire = sub {
            $shown = $check_owner->();
            PVE::Storage::Custom::Blockd::Access::acquire($volid, $export);
        };
        PVE::Storage::Custom::Blockd::Wait::until_usable($volid, $export, $acquire);
        PVE::Storage::Custom::Blockd::Hibernation::check($volid, $shown);
    }
    if (uses_device($scfg, $volname)) {
        my $incoming = PVE::Storage::Custom::Blockd::Access::incoming_vm($volid);
        PVE::Storage::Custom::Blockd::Leftovers::mark($incoming->{id}, $export) if $incoming;
        PVE::Storage::Custom::Blockd::Device::create($export, $owner_file);
    }
    return 1;
}

# A volume is detached when its last client exits. This must not affect other nodes, because the
# source of a migration calls it while the guest runs on the target.
sub deactivate_volume($class, $storeid, $scfg, $volname, $snapname = undef, @) {
    my $export = export_name($scfg, $volname, $snapname);
    PVE::Storage::Custom::Blockd::Hibernation::release($export);
    PVE::Storage::Custom::Blockd::Device::remove($export);
    PVE::Storage::Custom::Blockd::Access::release("$storeid:$volname", $export) if $export !~ /\@/;
    return 1;
}

sub map_volume($class, $storeid, $scfg, $volname, $snapname = undef, @) {
    check_owner($storeid, $scfg, $volname, unclaimed_ok => 1);
    my $export = export_name($scfg, $volname, $snapname);
    my $vmid = ($class->parse_volname($volname))[2];
    my $tpm_device = $export !~ /\@/
        && PVE::Storage::Custom::Blockd::Tpm::create_device("$storeid:$volname", $export, $vmid);
    return $tpm_device || PVE::Storage::Custom::Blockd::Device::create($export);
}

sub unmap_volume($class, $storeid, $scfg, $volname, $snapname = undef, @) {
    PVE::Storage::Custom::Blockd::Device::remove(export_name($scfg, $volname, $snapname));
    return 1;
}

# Snapshots

my sub snapshot_name($scfg, $volname, $snapname) {
    return volume_name($scfg, $volname) . "\@$snapname";
}

sub volume_qemu_snapshot_method(@) {
    return 'storage';
}

# A container's writes may still be in the host's page cache.
sub volume_snapshot_needs_fsfreeze(@) {
    return 1;
}

sub volume_snapshot($class, $scfg, $storeid, $volname, $snapname, @) {
    check_owner($storeid, $scfg, $volname);
    my $snapshot = snapshot_name($scfg, $volname, $snapname);
    blockctl("create snapshot $snapshot", [qw(snapshot create), $snapshot]);
    return undef;
}

sub volume_snapshot_delete($class, $scfg, $storeid, $volname, $snapname, @) {
    check_owner($storeid, $scfg, $volname, missing_ok => 1) or return undef;
    my $snapshot = snapshot_name($scfg, $volname, $snapname);
    PVE::Storage::Custom::Blockd::Device::remove($snapshot);
    blockctl("delete snapshot $snapshot", [qw(snapshot delete), $snapshot], missing_ok => 1);
    return undef;
}

sub rename_snapshot($class, $scfg, $storeid, $volname, $old_name, $new_name, @) {
    check_owner($storeid, $scfg, $volname);
    my ($old, $new) = map { snapshot_name($scfg, $volname, $_) } $old_name, $new_name;
    PVE::Storage::Custom::Blockd::Device::remove($old);
    blockctl("rename snapshot $old", [qw(snapshot rename), $old, $new]);
    return undef;
}

# Proxmox VE asks this for all disks of a guest before it rolls back the first.
sub volume_rollback_is_possible($class, $scfg, $storeid, $volname, $snapname, @) {
    check_owner($storeid, $scfg, $volname);
    my $snapshot = snapshot_name($scfg, $volname, $snapname);
    blockctl("roll back to $snapshot", [qw(snapshot show), $snapshot]);
    return 1;
}

sub volume_snapshot_rollback($class, $scfg, $storeid, $volname, $snapname, @) {
    check_owner($storeid, $scfg, $volname);
    my $snapshot = snapshot_name($scfg, $volname, $snapname);
    PVE::Storage::Custom::Blockd::Device::remove(volume_name($scfg, $volname));
    # Proxmox VE would neither show a safety snapshot nor ever delete it.
    blockctl("roll back to $snapshot", [qw(volume rollback), $snapshot, '--no-safety-snapshot']);
    return undef;
}

sub volume_snapshot_info($class, $scfg, $storeid, $volname, @) {
    my $volume = volume_name($scfg, $volname);
    my $list =
        blockctl("list the snapshots of $volume", [qw(snapshot list), $volume], missing_ok => 1);
    my %info;
    for my $snapshot ($list ? $list->{snapshots}->@* : ()) {
        $info{ $snapshot->{snapshot} } = {
            id => $snapshot->{id},
            timestamp => int($snapshot->{created_ms} / 1000),
            'virtual-size' => $snapshot->{size_bytes},
        };
    }
    return \%info;
}

# Export and import

sub volume_import_formats($class, $scfg, $storeid, $volname, $snapname, $base, $with_snapshots, @) {
    return $with_snapshots || defined($base) ? () : ('raw+size');
}

sub volume_export_formats($class, @parameters) {
    return $class->volume_import_formats(@parameters);
}

my sub check_stream_format($volname, $format, $base, $with_snapshots) {
    die "blockd: cannot transfer volume $volname: only the format raw+size without snapshots is"
        . " supported\n"
        if $format ne 'raw+size' || $with_snapshots || defined($base);
    return;
}

sub volume_export($class, $scfg, $storeid, $fh, $volname, $format, $snapname, $base, $with, @) {
    check_owner($storeid, $scfg, $volname, unclaimed_ok => 1);
    check_stream_format($volname, $format, $base, $with);
    my $export = export_name($scfg, $volname, $snapname);
    my $noun = $export =~ /\@/ ? 'snapshot' : 'volume';
    my $size = blockctl("export $export", [$noun, 'show', $export])->{size_bytes};
    PVE::Storage::Plugin::write_common_header($fh, $size);
    blockctl("export $export", [qw(volume export), $export, '-'], local => 1, stdout => $fh);
    return;
}

sub volume_import(
    $class, $scfg, $storeid, $fh, $volname, $format, $snapname, $base, $with, $allow_rename, @
) {
    check_stream_format($volname, $format, $base, $with);
    my $vmid = ($class->parse_volname($volname))[2];
    my $size = PVE::Storage::Plugin::read_common_header($fh);

    # The stream is a raw disk by its format, whatever the guest has written to it.
    my @options = ("--size=${size}B", '--source-format=raw', volume_options($scfg));
    push @options, PVE::Storage::Custom::Blockd::Labels::options($vmid, $volname);

    # blockctl creates the volume before it reads any data, so another name can still be tried.
    my $import = sub($name) {
        my $volume = volume_name($scfg, $name);
        return blockctl(
            "import volume $volume",
            [qw(volume import -), $volume, @options],
            local => 1,
            stdin => $fh,
            tolerate => [$allow_rename ? NAME_IN_USE : ()],
        );
    };
    if (!$import->($volname)) {
        my $kind = is_base($volname) ? 'base' : 'vm';
        $volname = with_free_name($storeid, $scfg, $vmid, $kind, $import);
    }
    $class->volume_snapshot($scfg, $storeid, $volname, BASE_SNAPSHOT) if is_base($volname);
    return "$storeid:$volname";
}

1;
