# Reads the file systems of one point with libguestfs. blockd-files runs this program in a sandbox, and trusts nothing
# that it returns. It is written in Perl because that binding of libguestfs treats file names as bytes.
#
# `protocol.rs` describes the requests on standard input, and the replies on standard output.
use v5.36;
use Errno qw(ENOENT ENOTDIR);
use Fcntl qw(:mode);
use JSON::PP;
use List::Util qw(any uniq);
use POSIX ();
use Sys::Guestfs;

my $ENTRIES_PER_FRAME = 500;
my $DATA_PER_FRAME = 512 << 10;
# A smaller partition without a file system belongs to the boot loader, or is reserved by Windows.
my $DATA_PARTITION_MIN = 256 << 20;
# The contents that libguestfs cannot open, by their names in libblkid.
my %CLOSED = (
    crypto_LUKS => 'is encrypted with LUKS',
    BitLocker => 'is encrypted with BitLocker',
    zfs_member => 'belongs to a ZFS pool',
    ReFS => 'has the file system ReFS',
);

# The types in /etc/fstab that have no files on any disk.
my %VIRTUAL = map { $_ => 1 } qw(swap proc sysfs devpts devtmpfs tmpfs ramfs cgroup cgroup2 debugfs hugetlbfs efivarfs);
# The number of symbolic links that Linux follows in one path.
my $LINKS_MAX = 40;

my $json = JSON::PP->new->ascii;
my $g = Sys::Guestfs->new;

# The `disks` and the `folder` of the request `launch`.
my $layout;
# The file systems by their names in paths. Each has its `device`, `type` and `uuid`, or the reason why it is `closed`.
my %volumes;
# The device at each mount point of the guest. Empty if its system is not recognized.
my %system;
# Why a file system in /etc/fstab is not in %system, by mount point.
my %elsewhere;
# The fingerprint of the file systems and of /etc/fstab from which %system was derived.
my $system_source = '';
# The name of the volume that is mounted, an empty string for the system, or undef.
my $mounted;
# Why a part of the system is not mounted, by mount point. This includes %elsewhere.
my %unmounted;
# A sentence for each thing on the disks that cannot be opened.
my @notes;

sub send_frame ($kind, $bytes) {
    print STDOUT $kind, pack('N', length $bytes), $bytes or die "cannot reply: $!\n";
}

sub reply ($name, $value) {
    send_frame('J', $json->encode({ $name => $value }));
}

sub fail ($kind, $message) {
    die { kind => $kind, message => $message };
}

# Returns the text of an error of libguestfs, without the place in this program and the advice for developers.
sub error_text ($error) {
    return $error =~ s/\s*(\bat \S+ line \d+|To see full error messages).*//sr =~ s/\s+/ /gr;
}

# Returns the name by which paths refer to a disk, a partition, a logical volume or an array.
sub volume_name ($device) {
    my ($disk, $partition) = $device =~ m{^(/dev/sd[a-z]+)(\d*)$};
    return $device =~ s{^/dev/(mapper/)?}{}r =~ s{/}{-}gr unless $disk;

    my $label = $layout->{disks}[ $g->device_index($disk) ]{label};
    return $partition ? "$label-part$partition" : $label;
}

sub add_closed ($device, $reason) {
    my $name = volume_name($device);
    $volumes{$name} = { closed => "$name $reason" };
    push @notes, "$name $reason";
}

sub find_volumes () {
    %volumes = ();
    my %types = $g->list_filesystems;
    my @arrays = $g->list_md_devices;

    # libguestfs leaves out most of what it cannot open, which would look as if the files did not exist.
    for my $device (uniq $g->list_devices, $g->list_partitions, $g->lvs, @arrays, keys %types) {
        # The subvolumes of btrfs are folders of their file system.
        next unless $device =~ m{^/dev/};
        my $type = $types{$device} // eval { $g->vfs_type($device) } // '';
        if ($CLOSED{$type}) {
            add_closed($device, $CLOSED{$type});
        } elsif ($type =~ /_raid_member$/) {
            add_closed($device, 'belongs to a RAID array that is incomplete') unless @arrays;
        } elsif ($type eq 'unknown') {
            add_closed($device, 'has no known file system') if $g->blockdev_getsize64($device) >= $DATA_PARTITION_MIN;
        } elsif ($types{$device} && $type ne 'swap') {
            my $uuid = eval { $g->vfs_uuid($device) } // '';
            $volumes{ volume_name($device) } = { device => $device, type => $type, uuid => $uuid };
        }
    }
    for my $group (grep { $_->{vg_attr} =~ /^...p/ } $g->vgs_full) {
        push @notes, "The volume group $group->{vg_name} lacks a disk";
    }
}

# Returns the system's /etc/fstab, or an empty text.
sub read_fstab () {
    return eval { mount_tree(''); $g->is_file('/etc/fstab', followsymlinks => 1) && $g->read_file('/etc/fstab') } || '';
}

# Returns a text that changes if a file system or /etc/fstab does.
sub fingerprint ($fstab) {
    return join(' ', $fstab, map { ($_, $volumes{$_}{device} // '', $volumes{$_}{uuid} // '') } sort keys %volumes);
}

# Returns the root file systems of the installed systems.
sub find_roots () {
    $g->umount_all;
    undef $mounted;
    my @roots = eval { $g->inspect_os };
    return @roots if @roots < 2;

    # Each snapshot of a btrfs root is a system too. Showing an arbitrary one would present old files as the current ones.
    my $mounts_itself = sub ($root) {
        my %points = $g->inspect_get_mountpoints($root);
        return ($points{'/'} // '') =~ s{//+}{/}gr eq $root;
    };
    my @own = grep { $mounts_itself->($_) } @roots;
    return @own ? @own : @roots;
}

# Returns the device for a source in /etc/fstab that libguestfs does not understand, or undef.
sub find_device ($source) {
    # Proxmox VE puts the slot into the serial number of a disk.
    if (my ($name) = $source =~ m{^/dev/disk/by-id/.*_drive-(\w+(?:-part\d+)?)$}) {
        return ($volumes{$name} // {})->{device};
    }

    my ($uuid) = $source =~ m{^(?:PARTUUID=|/dev/disk/by-partuuid/)"?([\w-]+)} or return undef;
    my $has_uuid = sub ($device) { lc({ $g->blkid($device) }->{PART_ENTRY_UUID} // '') eq lc $uuid };
    my ($device) = grep { defined && $has_uuid->($_) } map { $_->{device} } values %volumes;
    return $device;
}

# Adds the mount points of /etc/fstab. `%known` has the devices that libguestfs has found for them. It leaves out the
# others, which would then look like empty folders.
sub add_mount_points ($fstab, %known) {
    for my $line (grep { !/^\s*#/ } split /\n/, $fstab) {
        my ($source, $point, $type, $options) = map { s/\\([0-7]{3})/chr oct $1/ger } split ' ', $line;
        next if !defined $type || $VIRTUAL{$type} || $point !~ m{^/.};
        my %has = map { s/=.*//sr => 1 } split /,/, $options // '';
        next if $has{noauto} && !$has{'x-systemd.automount'};

        my $device = $known{$point} // $known{ $point =~ s{/+$}{}r } // find_device($source);
        $point =~ s{/+$}{};
        if ($has{bind} || $has{rbind}) {
            $elsewhere{$point} = "$point is a second name for $source";
        } elsif (!$device || ($has{subvolid} && !$has{subvol})) {
            $elsewhere{$point} = "$point is on $source, which was not found on the disks of this point";
        } else {
            $system{$point} = $device;
        }
    }
    undef $mounted;
}

sub name_windows_drives ($root) {
    my %letters = $g->inspect_get_drive_mappings($root);
    for my $letter (keys %letters) {
        my $volume = delete $volumes{ volume_name($letters{$letter}) } or next;
        $volumes{$letter} = $volume;
    }
}

sub find_system () {
    # Inspection is the slowest step of a search for versions, and its result rarely changes between points.
    return if $system_source && fingerprint(read_fstab()) eq $system_source;
    $system_source = '';
    %elsewhere = ();
    undef $mounted;

    # The configuration of a container has its mount points.
    my @devices = $g->list_devices;
    my @points = map { pack('H*', $_->{mount_point}) } $layout->{disks}->@*;
    %system = map { $points[$_] => $devices[$_] } grep { $points[$_] } keys @points;
    return if $system{'/'};

    # A lone file system is the root, unless it holds a system in a subvolume, or Windows.
    my ($only, @others) = values %volumes;
    my $lone = $only && !@others && !@notes ? $only->{device} : undef;
    my @roots = $lone && $only->{type} ne 'btrfs' && $only->{type} ne 'ntfs' ? () : find_roots();

    %system = ();
    return if @roots > 1 || !(@roots || $lone);
    return name_windows_drives($roots[0]) if @roots && $g->inspect_get_type($roots[0]) eq 'windows';

    %system = ('/' => $roots[0] // $lone);
    my %known = @roots ? $g->inspect_get_mountpoints($roots[0]) : ();
    my $fstab = $layout->{folder} ? '' : read_fstab();
    add_mount_points($fstab, %known);
    $system_source = fingerprint($fstab) if $fstab;
}

# Mounts the volume with this name, or the system for an empty name. A read-only mount still replays the
# journal, except that of NTFS.
sub mount_tree ($name) {
    return if defined $mounted && $mounted eq $name;
    $g->umount_all;
    undef $mounted;
    %unmounted = ();

    if ($name ne '') {
        my $volume = $volumes{$name};
        fail('closed', $volume->{closed}) if $volume->{closed};
        $g->mount_options($volume->{type} eq 'btrfs' ? 'ro,subvolid=5' : 'ro', $volume->{device}, '/');
    } else {
        $g->mount_ro($system{'/'}, '/');
        %unmounted = %elsewhere;
        for my $point (sort { length $a <=> length $b } grep { $_ ne '/' } keys %system) {
            eval { $g->mount_ro($system{$point}, $point); 1 }
                or $unmounted{$point} = "$point cannot be mounted (" . error_text($@) . ')';
        }
    }
    $mounted = $name;
}

# Returns the names of the volumes that the system does not mount. The root folder shows them.
sub other_volumes () {
    my @used = map { $system{$_} =~ s/^btrfsvol://r } grep { !$unmounted{$_} } keys %system;
    my $is_used = sub ($device) { defined $device && any { index("$_/", "$device/") == 0 } @used };
    return grep { !$is_used->($volumes{$_}{device}) } sort keys %volumes;
}

# Returns `$path` with the links in it replaced, as far as they exist.
sub follow_links ($path) {
    my @pending = split m{/}, $path;
    my ($real, $links) = ('', 0);
    while (defined(my $name = shift @pending)) {
        next if $name eq '' || $name eq '.';
        if ($name eq '..') {
            $real =~ s{/[^/]*\z}{};
        } elsif ($links < $LINKS_MAX && defined(my $target = eval { $g->readlink("$real/$name") })) {
            $links++;
            $real = '' if $target =~ m{^/};
            unshift @pending, split m{/}, $target;
        } else {
            $real .= "/$name";
        }
    }
    return $real;
}

# Fails for a part of the system that is not mounted.
sub fail_unmounted ($point) {
    my $others = join(', ', map {"/$_:"} grep { !$volumes{$_}{closed} } other_volumes());
    fail('unmounted', $unmounted{$point} . ($others ? "; the guest's other file systems are at $others" : ''));
}

# Mounts the file system that holds `$path`, and returns the path there without links. Returns undef for the root
# folder of a guest whose system is not recognized.
sub resolve ($path) {
    my ($name, $rest) = $path =~ m{^/([^/]+):(/.*|)\z}s;
    if (defined $name && $volumes{$name}) {
        mount_tree($name);
        $path = $rest || '/';
        $path = eval { $g->case_sensitive_path($path) } // $path if $volumes{$name}{type} eq 'ntfs';
    } elsif (%system) {
        mount_tree('');
        $path = $layout->{folder} . $path;

        # An empty mount point would look as if the files did not exist.
        my $target = %unmounted ? follow_links($path) : '';
        fail_unmounted($_) for grep { index("$target/", "$_/") == 0 } sort keys %unmounted;
    } else {
        fail('closed', 'its disks have no known file system') unless %volumes || @notes;
        return undef if $path eq '/';
        fail('unrecognized', join('; ', 'the system of the guest is not recognized', @notes));
    }

    my $real = eval { $g->realpath($path) };
    return $real if defined $real;
    my $error = $@;
    fail('not_found', join('; ', @notes)) if any { $g->last_errno == $_ } ENOENT, ENOTDIR;
    die $error;
}

sub entry ($name, $stat) {
    my $mode = $stat->{st_mode};
    return {
        name => unpack('H*', $name),
        kind => S_ISREG($mode) ? 'file' : S_ISDIR($mode) ? 'folder' : S_ISLNK($mode) ? 'link' : 'other',
        size => $stat->{st_size} > 0 ? 0 + $stat->{st_size} : 0,
        modified => 0 + $stat->{st_mtime_sec},
        # FAT has no inodes, so its numbers change with each mount.
        stamp => join(' ', @$stat{qw(st_mtime_nsec st_ctime_sec st_ctime_nsec)}),
    };
}

# Returns the entry of a folder that no file system has.
sub virtual_entry ($name) {
    return { name => unpack('H*', $name), kind => 'folder', size => 0, stamp => '' };
}

# Describes a result of `resolve`. The daemon supplies the name.
sub describe ($real) {
    return defined $real ? entry('', { $g->lstatns($real) }) : virtual_entry('');
}

sub read_names ($folder) {
    # Unlike `ls`, this call has no limit of its own. The sandbox limits the size of /tmp.
    $g->ls0($folder, '/tmp/names');
    open(my $file, '<:raw', '/tmp/names') or die "cannot read the names: $!\n";
    unlink '/tmp/names';
    local $/ = "\0";
    chomp(my @names = <$file>);
    return grep { $_ ne '.' && $_ ne '..' } @names;
}

sub list ($request, $path) {
    my $real = resolve($path);
    my $own = describe($real);
    reply(start => $own);
    return unless $own->{kind} eq 'folder';

    my %is_volume = map { ("$_:" => 1) } $path eq '/' ? other_volumes() : ();
    my $after = pack('H*', $request->{after});
    my @names = uniq sort { $a cmp $b } grep { $_ gt $after } keys %is_volume, defined $real ? read_names($real) : ();
    splice @names, $request->{limit} if @names > $request->{limit};

    while (my @batch = splice @names, 0, $ENTRIES_PER_FRAME) {
        my @files = grep { !$is_volume{$_} } @batch;
        my %stats;
        @stats{@files} = $g->lstatnslist($real, \@files) if @files;
        reply(entries => [ map { $is_volume{$_} ? virtual_entry($_) : entry($_, $stats{$_}) } @batch ]);
    }
}

# Calls `$write` with the name of a pipe, whose contents a child process sends as frames.
sub send_data ($write) {
    my $pipe = '/tmp/data';
    -p $pipe or POSIX::mkfifo($pipe, 0600) or die "cannot create a pipe: $!\n";
    my $child = fork // die "cannot start a process: $!\n";
    if (!$child) {
        my $is_sent = eval {
            open(my $input, '<:raw', $pipe) or die;
            while (read($input, my $data, $DATA_PER_FRAME) // die) {
                send_frame('D', $data);
            }
            1;
        };
        # An ordinary exit would run the destructor of the handle, which stops the appliance.
        POSIX::_exit($is_sent ? 0 : 1);
    }

    # With this writer, the child sees the end of the pipe even if libguestfs fails before it opens it.
    open(my $writer, '>', $pipe) or die "cannot open a pipe: $!\n";
    my $is_written = eval { $write->($pipe); 1 };
    my $error = $@;
    close $writer;
    waitpid($child, 0) == $child && $? == 0 or die "cannot send the data\n";
    die $error unless $is_written;
}

sub get ($request, $path) {
    my $real = resolve($path) // fail('not_a_file', 'it holds separate file systems');
    my $own = describe($real);
    fail('not_a_file', 'it is a device, a pipe or a socket') if $own->{kind} eq 'other';
    if ($own->{kind} eq 'file') {
        reply(start => $own);
        return send_data(sub ($pipe) { $g->download($real, $pipe) });
    }

    # An archive without these files would look complete.
    fail_unmounted($_) for grep { index("$_/", $real =~ s{/?\z}{/}r) == 0 } sort keys %unmounted;
    fail('not_a_file', 'it holds separate file systems') if $path eq '/' && other_volumes();
    reply(start => $own);
    send_data(sub ($pipe) { $g->tar_out($real, $pipe, numericowner => 1, xattrs => 1, acls => 1) });
}

sub launch ($request, $) {
    $layout = $request;
    $g->set_memsize($request->{memory_mib});
    for my $disk ($request->{disks}->@*) {
        my %server = (protocol => 'nbd', server => ["unix:$disk->{socket}"]);
        $g->add_drive('', format => 'raw', blocksize => $disk->{sector_size}, %server);
    }
    $g->launch;
}

# A mirror that was being written would resync, and so copy a whole disk into the overlay. libguestfs has no call for this.
sub stop_resyncs () {
    return unless $g->list_md_devices || any {/_rimage_/} $g->list_dm_devices;
    $g->debug('sh', [<<~'END']);
        for action in /sys/block/md*/md/sync_action; do echo frozen > "$action"; done
        dmsetup ls --target raid | cut -f1 | xargs -I{} dmsetup message {} 0 frozen
        true
        END
}

sub survey (@) {
    @notes = ();
    stop_resyncs();
    find_volumes();
    find_system();
}

sub release (@) {
    die "arrays are assembled only when the appliance boots\n" if $g->list_md_devices;
    $g->umount_all;
    undef $mounted;
    %unmounted = ();
    $g->vg_activate_all(0);
    $g->sync;
}

sub rescan (@) {
    for my $device ($g->list_devices) {
        $g->blockdev_flushbufs($device);
        $g->blockdev_rereadpt($device);
    }
    $g->drop_caches(3);
    $g->lvm_scan(1);
}

my %OPERATIONS = (
    launch => \&launch,
    survey => \&survey,
    release => \&release,
    rescan => \&rescan,
    stat => sub ($, $path) { reply(start => describe(resolve($path))) },
    list => \&list,
    get => \&get,
);

binmode $_ for \*STDIN, \*STDOUT;
STDOUT->autoflush(1);
while (my $line = <STDIN>) {
    my $request = $json->decode($line);
    if (eval { $OPERATIONS{ $request->{operation} }->($request, pack('H*', $request->{path} // '')); 1 }) {
        reply(done => { notes => \@notes });
    } else {
        reply(failed => ref $@ ? $@ : { kind => 'error', message => error_text($@) });
    }
}
