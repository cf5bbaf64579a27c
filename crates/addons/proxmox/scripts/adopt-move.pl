# Runs the `qm disk move` or `pct move-volume` that the host's note describes, compares the copy with
# its source, and appends its progress to the note.
#
# Proxmox updates a VM's configuration about a second after QEMU has switched to the copy. After a
# crash in between, the VM would start from the outdated source. This program therefore locks the VM
# just before the switch. Proxmox then writes the configuration that it had loaded earlier, which
# names the copy and has no lock, so one atomic write ends both states.
#
# The hooks exist only in this process. No file of Proxmox changes.

use v5.36;

use IO::Handle;
use IO::Select;
use JSON::PP qw(decode_json encode_json);
use List::Util qw(min);
use Time::HiRes qw(CLOCK_MONOTONIC clock_gettime sleep);

# The HA manager removes every other kind of lock when it recovers a VM from a dead host.
use constant LOCK => 'create';
use constant { SNAPSHOT => 'blockd_adopt', BLOCK_BYTES => 1 << 20, COMPARISONS_MAX => 3 };
# How long the mirror may take to catch up while the VM runs, and then while it is paused.
use constant { CATCH_UP_SECONDS => 20, PAUSE_SECONDS => 1 };

# $action is `move`, `compare` to resume after the switch, or `abandon` to free the copy of a killed move.
my ($state, $action) = @ARGV;

# Perl closes the descriptors that it knows on exec, so no daemon inherits the host's lock.
open(my $host_lock, '>>&=', 9) or die "the host is not locked: $!\n";

sub note($line) {
    open(my $file, '>>', "$state/move") or die "cannot open $state/move: $!\n";
    print {$file} "$line\n" and $file->flush() and $file->sync()
        or die "cannot write $state/move: $!\n";
    return;
}

# Proxmox moves the disk in a process of its own, so only the file has the current state.
sub noted() {
    open(my $file, '<', "$state/move") or die "cannot open $state/move: $!\n";
    return { map { /\A(\w+)=(.*)/ } <$file> };
}

# $bwlimit is in KiB/s, and 0 leaves the limit to Proxmox.
my ($tool, $guest, $key, $source, $storage, $digest, $bwlimit) =
    noted()->@{qw(tool guest key source storage digest bwlimit)};
# A backend is blockd, lvm or zfs, and a place is the storage's prefix, volume group or dataset.
my ($source_backend, $source_place) = split(/:/, noted()->{from}, 2);
my ($backend, $place) = split(/:/, noted()->{to}, 2);
my ($target, $is_switching, $sees_monitor) = ('', 0, 0);

sub output_of(@command) {
    open(my $pipe, '-|', @command) or die "cannot run $command[0]: $!\n";
    my $output = do { local $/; <$pipe> };
    close($pipe) or die "`@command` failed\n";
    return $output;
}

sub name_of($volume_id) {
    return $volume_id =~ s/.*[:\/]//r;
}

# Returns the ID of a volume or local snapshot in the target storage, or undef if it does not exist.
# The ID tells the copy from a later volume with the same name.
sub id_of($name) {
    if ($backend eq 'blockd') {
        my $list = decode_json(output_of(qw(blockctl --format=json volume list)));
        my ($volume) = grep { $_->{name} eq "$place$name" } $list->{volumes}->@*;
        return $volume->{id};
    }
    my @command =
        $backend eq 'lvm'
        ? (qw(lvs --noheadings --separator | -o), 'lv_name,lv_uuid')
        : (qw(zfs list -Hp -d 2 -t all -o), 'name,guid');
    my ($id) = output_of(@command, $place) =~ m{^ *(?:\Q$place\E/)?\Q$name\E[|\t](\S+)}m;
    return $id;
}

sub has_copy() {
    return (id_of(name_of($target)) // '') eq noted()->{target_id};
}

# Proxmox deletes a logical volume with such a name together with its origin.
sub snapshot_name() {
    my $name = name_of($target);
    return ($backend eq 'lvm' ? "snap_${name}_" : "$name\@") . SNAPSHOT;
}

sub create_snapshot() {
    my ($copy, $snapshot) = (name_of($target), snapshot_name());
    note('snapshot=yes');
    return output_of(qw(blockctl snapshot create), "$place$snapshot") if $backend eq 'blockd';
    return output_of(qw(lvcreate --snapshot -n), $snapshot, "$place/$copy") if $backend eq 'lvm';
    return output_of(qw(zfs snapshot), "$place/$snapshot");
}

sub delete_snapshot() {
    return if (noted()->{snapshot} // '') ne 'yes';
    my ($copy, $snapshot) = (name_of($target), snapshot_name());
    if (!has_copy()) {
        warn "$target no longer exists\n";
    } elsif ($backend eq 'blockd') {
        my $list = decode_json(output_of(qw(blockctl --format=json snapshot list), "$place$copy"));
        output_of(qw(blockctl --yes snapshot delete), "$place$snapshot")
            if grep { $_->{snapshot} eq SNAPSHOT } $list->{snapshots}->@*;
    } elsif (defined(id_of($snapshot))) {
        output_of(qw(zfs inherit snapdev), "$place/$copy") if $backend eq 'zfs';
        output_of($backend eq 'lvm' ? qw(lvremove --yes) : qw(zfs destroy), "$place/$snapshot");
    }
    note('snapshot=no');
    return;
}

# Returns a command that prints a volume or snapshot without using the host's page cache.
sub dump_command($backend, $place, $name) {
    if ($backend eq 'blockd') {
        $name .= '@__base__' if $name =~ /\Abase-/;
        return (qw(blockctl volume export), "$place$name", '-');
    }
    my $path = $backend eq 'lvm' ? "/dev/$place/$name" : "/dev/zvol/$place/$name";
    output_of(qw(lvchange -ay -K), "$place/$name") if $backend eq 'lvm' && !-e $path;
    if (my ($zvol) = $name =~ /\A(.*)\@/) {
        output_of(qw(zfs set snapdev=visible), "$place/$zvol");
    }
    # ZFS creates its devices in the background.
    -e $path or sleep(1) for 1 .. 60;
    return ('dd', "if=$path", qw(bs=4M iflag=direct status=none));
}

# Returns a function that returns the next block. It dies on an error, so a short block is the last.
sub reader(@volume) {
    my @command = dump_command(@volume);
    open(my $pipe, '-|:raw', @command) or die "cannot run $command[0]: $!\n";
    return sub() {
        my $block = '';
        while ($pipe->opened() && length($block) < BLOCK_BYTES) {
            my $count = sysread($pipe, $block, BLOCK_BYTES - length($block), length($block));
            next if $count || (!defined($count) && $!{EINTR});
            defined($count) && close($pipe) or die "`@command` failed\n";
        }
        return $block;
    };
}

# Describes the first difference between the source and $name in the target storage, if there is one.
sub block_difference($name) {
    my $read_source = reader($source_backend, $source_place, name_of($source));
    my $read_copy = reader($backend, $place, $name);
    my $zeros = "\0" x BLOCK_BYTES;
    for (my $offset = 0;; $offset += BLOCK_BYTES) {
        die "the comparison was cancelled\n" if -e "$state/cancel";
        my $start = clock_gettime(CLOCK_MONOTONIC);
        my ($old, $new) = ($read_source->(), $read_copy->());
        return '' if !length($old) && !length($new);
        # Storages round sizes up, and Proxmox copies only the part of an EFI disk that OVMF uses.
        my $length = $key eq 'efidisk0' ? min(length($old), length($new)) : length($old);
        return "the MiB at byte $offset" if substr($old, 0, $length) ne substr($new, 0, $length);
        next if !$bwlimit || $old eq $zeros;
        my $early = $start + $length / 1024 / $bwlimit - clock_gettime(CLOCK_MONOTONIC);
        sleep($early) if $early > 0;
    }
}

# Proxmox copies a container's files into a new file system. New mounts read them from the devices.
sub file_difference() {
    my @directories = map { "$state/mount-$_" } qw(source copy);
    my @volumes = ($source, $target);
    my $difference = PVE::LXC::run_unshared(sub(@) {
        for my $index (0, 1) {
            my $mount = { volume => $volumes[$index], type => 'volume', mp => '/', ro => 1 };
            mkdir($directories[$index]);
            PVE::LXC::mountpoint_mount($mount, $directories[$index], PVE::Storage::config());
            # An empty directory would have no file that differs.
            output_of(qw(mountpoint -q), $directories[$index]);
        }
        my @options = qw(--dry-run --checksum --itemize-changes -aHAX --numeric-ids --one-file-system);
        my $changes = output_of('rsync', @options, map { "$_/" } @directories);
        # The mounts end with this process in any case, but Proxmox deactivates the volumes at once.
        system('umount', @directories);
        return $changes =~ s/\n.*//sr;
    });
    # If that process is killed, Proxmox only warns and returns undef.
    return $difference // die "the comparison of $target with $source was interrupted\n";
}

sub record_comparison($difference) {
    note('comparison=' . ($difference ? 'different' : 'equal'));
    die "$target differs from $source: $difference\n" if $difference;
    return;
}

# Compares the snapshot from the switch with the idle source, and deletes it unless they differ.
sub finish_snapshot() {
    my $noted = noted();
    return if ($noted->{snapshot} // '') ne 'yes';
    $target = $noted->{target};
    if ($noted->{complete} && !$noted->{comparison} && has_copy()) {
        my $difference = eval { block_difference(snapshot_name()) };
        if (defined($difference)) {
            record_comparison($difference);
        } else {
            warn $@;
            # A restart of blockd ends a comparison, so the next step tries again.
            my $failures = 1 + ($noted->{failures} // 0);
            note("failures=$failures");
            return if $failures < COMPARISONS_MAX && !-e "$state/cancel";
        }
    }
    return delete_snapshot();
}

sub flush_configuration() {
    system(qw(sync --file-system /var/lib/pve-cluster)) == 0
        or die "cannot flush the configuration of guest $guest\n";
    return;
}

# Replaces a function with $hook, which gets the original as its first argument.
sub around($name, $hook) {
    no strict 'refs';
    no warnings qw(redefine prototype);
    die "this version of Proxmox VE lacks $name; upgrade blockd\n" if !defined(&$name);
    my $original = \&$name;
    *$name = sub { $hook->($original, @_) };
    return;
}

sub monitor(@command) {
    return PVE::QemuServer::Monitor::mon_cmd($guest, @command, timeout => 600);
}

# Returns PID-START, which no later process shares, or the empty string if the VM is not running.
sub qemu_process() {
    my $pid = PVE::QemuServer::check_running($guest) or return '';
    return "$pid-" . (split(' ', output_of('cat', "/proc/$pid/stat") =~ s/.*\)//sr))[19];
}

# Waits until the mirror has ended or satisfies $condition, and returns QEMU's description of it.
sub await_mirror($job, $condition = sub($) { 0 }) {
    while (1) {
        my ($shown) = grep { $_->{device} eq $job } monitor('query-block-jobs')->@*;
        return $shown // {} if !$shown || $shown->{status} eq 'concluded' || $condition->($shown);
        sleep(0.02);
    }
}

# Returns whether the mirror copies all remaining data in time.
sub catches_up($job, $seconds) {
    my $deadline = clock_gettime(CLOCK_MONOTONIC) + $seconds;
    my $is_level = sub($shown) { $shown->{offset} >= $shown->{len} };
    my $shown = await_mirror($job, sub($it) { $is_level->($it) || clock_gettime(CLOCK_MONOTONIC) > $deadline });
    die "the mirror $job has failed\n" if ($shown->{status} // 'concluded') eq 'concluded';
    return $is_level->($shown);
}

# Pauses the VM at a moment when both volumes are equal, and flushes them. The pause comes first,
# because write-blocking mode may pass the guest's discards on, which each storage rounds differently.
sub pause_in_sync($job, $must_resume) {
    # Only the guest's own writes remain to be copied.
    monitor('block-job-set-speed', device => $job, speed => 0);
    catches_up($job, CATCH_UP_SECONDS);
    monitor('stop');
    # A VM that outruns the mirror is slowed down instead.
    monitor('cont') if !catches_up($job, PAUSE_SECONDS) && $must_resume;
    monitor('block-job-change', id => $job, type => 'mirror', 'copy-mode' => 'write-blocking');
    my $is_synced = sub($shown) { $shown->{'actively-synced'} };
    await_mirror($job, $is_synced);
    # The guest's flushes have reached only the source. This flushes both volumes, even of a paused VM.
    monitor('stop');
    die "the mirror $job has failed\n" if (await_mirror($job, $is_synced)->{status} // '') ne 'ready';
    return;
}

# Calls $complete, which makes QEMU switch to the copy. While the note says `switching=yes`, the copy
# has every write that the guest has flushed, whether or not the switch has happened.
sub switch_to_copy($job, $complete) {
    note('locked=yes');
    PVE::QemuConfig->set_lock($guest, LOCK);
    flush_configuration();

    my $must_resume = monitor('query-status')->{status} =~ /\A(?:running|suspended)\z/;
    my $result;
    eval {
        note('paused=yes') if $must_resume;
        pause_in_sync($job, $must_resume);
        create_snapshot();
        note('switching=yes');
    };
    my $error = $@;
    if (!$error) {
        $is_switching = 1;
        # If the outcome remains unknown, the VM stays paused, so that both volumes stay equal.
        $result = $complete->();
        $error = await_mirror($job)->{error};
        note('switching=no') if $error;
        $is_switching = !$error;
    }
    monitor('cont') if $must_resume;
    return $result if !$error;
    PVE::QemuConfig->remove_lock($guest, LOCK);
    die "guest $guest still uses its source: $error\n";
}

# A mirror cannot see the holes of a thin volume or zvol, and writes them as zeros. The copy would
# then take the disk's full size, for which the plan has no room. Proxmox sets these options only for
# disks with discard=on, and only from machine version 10.0 on.
sub keep_copy_sparse($command, $arguments) {
    my @options = qw(detect-zeroes discard);
    if ($command eq 'blockdev-add') {
        my @nodes = ($arguments);
        push @nodes, $nodes[-1]->{file} while ref($nodes[-1]->{file});
        return if $nodes[-1]->{driver} ne 'nbd' && ($nodes[-1]->{filename} // '') !~ m{^/dev/blockd/};
        $_->@{@options} = ('unmap') x @options for grep { $_->{driver} ne 'zeroinit' } @nodes;
    } elsif ($command eq 'drive-mirror') {
        my $members = join('', map { qq("$_":"unmap",) } @options);
        $arguments->{target} =~ s<:(/dev/blockd/.+)><:json:{"driver":"host_device","filename":"$1"}>;
        $arguments->{target} =~ s/json:\{\K/$members/;
    }
    return;
}

# A fire drill and an upgrade look for reconnect-delay in QEMU's command line, which still names the
# source. blockd reads this file as further arguments of the process.
sub declare_copy($command, $arguments) {
    return if $backend ne 'blockd' || $command !~ /\A(?:blockdev-add|drive-mirror)\z/;
    my $options = $arguments->{target} // encode_json($arguments);
    die "QEMU would not reconnect to the copy after a restart of blockd; upgrade blockd\n"
        if $options =~ /nbd\+unix:/;
    my $directory = '/run/blockd-added-disks';
    mkdir($directory, 0755);
    open(my $file, '>>', "$directory/" . qemu_process()) or die "cannot write to $directory: $!\n";
    print {$file} "$options\0" and close($file) or die "cannot write to $directory: $!\n";
    return;
}

sub on_monitor_command($original, @arguments) {
    my $command = $arguments[2]->{execute};
    $sees_monitor = 1 if $command eq 'query-version';
    if (my $options = $arguments[2]->{arguments}) {
        keep_copy_sparse($command, $options);
        declare_copy($command, $options);
        note("node=$options->{'node-name'}") if $command eq 'blockdev-add';
        note('job=' . ($options->{'job-id'} // $options->{device})) if $command =~ /-mirror\z/;
    }
    if ($command =~ /job-complete\z/ && !$is_switching) {
        die "the copy was not recorded; upgrade blockd\n" if !$target;
        my $job = $arguments[2]->{arguments};
        return switch_to_copy($job->{id} // $job->{device}, sub() { $original->(@arguments) });
    }
    return $original->(@arguments);
}

sub on_allocation($original, @arguments) {
    # This runs under Proxmox's lock of the guest, so the VM cannot start after the check.
    if ($tool eq 'qm' && PVE::QemuServer::check_running($guest)) {
        my ($major, $minor) = monitor('query-version')->{qemu}->@{qw(major minor)};
        # The switch needs block-job-change, and would fail only after the whole copy.
        die "guest $guest runs on QEMU $major.$minor, but an online move needs 8.2; stop the guest\n"
            if ($major <=> 8 || $minor <=> 2) < 0;
        die "cannot guard the move in this version of Proxmox VE; upgrade blockd\n" if !$sees_monitor;
        note('qemu=' . qemu_process());
    }
    $target = $original->(@arguments);
    my $name = name_of($target);
    my $id = eval {
        # The label follows the disk to other hosts, and tells the way back where it came from.
        output_of(qw(blockctl volume label), "$place$name", 'pve.origin=' . $source =~ s/:.*//r)
            if $backend eq 'blockd';
        id_of($name);
    };
    if (!defined($id)) {
        my $cause = $@ || "it is not listed\n";
        PVE::Storage::vdisk_free($arguments[0], $target);
        die "cannot identify the new volume $target: $cause";
    }
    note("target_id=$id");
    note("target=$target");
    return $target;
}

# Proxmox deletes the copy after any error, even if the VM already writes to it.
sub on_deletion($original, @arguments) {
    return $original->(@arguments) if $arguments[1] ne $target;
    die "keeping $target, which may have the newest data\n" if $is_switching || noted()->{complete};
    die "keeping $target for examination\n" if (noted()->{comparison} // '') eq 'different';
    delete_snapshot();
    if ($backend eq 'blockd') {
        # In the trash, the partial copy would keep the space that the next disk needs.
        my $volume = $place . name_of($target);
        output_of(qw(blockctl volume detach --device), $volume) if -l "/dev/blockd/$volume";
        output_of(qw(blockctl --yes volume delete --now --with-snapshots), $volume);
    } else {
        $original->(@arguments);
    }
    note('target=');
    return;
}

# qemu-img does not flush an offline copy. blockd does that when the client disconnects, but a local
# volume could lose its last writes after the configuration names it.
sub flush_local_copy() {
    my $path = PVE::Storage::path(PVE::Storage::config(), $target);
    return if !-b $path && !-d $path;
    system('sync', -d $path ? '--file-system' : (), $path) == 0 or die "cannot flush $target\n";
    return;
}

# An offline copy is compared while Proxmox still keeps the guest from starting on it.
sub check_offline_copy() {
    return if $is_switching || noted()->{comparison};
    flush_local_copy();
    # Proxmox does not copy a cloud-init drive, but generates it at each start.
    return if $source =~ /-cloudinit\z/;
    return record_comparison($tool eq 'pct' ? file_difference() : block_difference(name_of($target)));
}

# Proxmox renames and deactivates the copy of a template's disk before it writes the configuration.
sub on_conversion($original, @arguments) {
    return $original->(@arguments) if $arguments[1] ne $target;
    check_offline_copy();
    $target = $original->(@arguments);
    note("target=$target");
    return $target;
}

sub on_configuration($original, @arguments) {
    my $names_copy = $target && ($arguments[2]->{$key} // '') =~ /\Q$target\E(?:,|\z)/;
    check_offline_copy() if $names_copy;
    # From now on the guest may write to the copy, so it must never count as a partial one again.
    note('complete=yes') if $names_copy;
    $original->(@arguments);
    return if !$names_copy;
    flush_configuration();
    note('switching=no');
    return;
}

sub run_proxmox() {
    require "PVE/CLI/$tool.pm";
    around('PVE::Storage::vdisk_alloc', \&on_allocation);
    around('PVE::Storage::vdisk_free', \&on_deletion);
    around('PVE::Storage::vdisk_create_base', \&on_conversion);
    around('PVE::QMPClient::cmd', \&on_monitor_command) if $tool eq 'qm';
    around('PVE::AbstractConfig::write_config', \&on_configuration);
    my @command = $tool eq 'qm' ? qw(disk move) : 'move-volume';
    @ARGV = (@command, $guest, $key, $storage, '--digest', $digest);
    push @ARGV, '--bwlimit', $bwlimit if $bwlimit;
    "PVE::CLI::$tool"->run_cli_handler();
    exit(0);
}

# Makes QEMU close the copy. QEMU refuses to delete a node that the VM uses.
sub stop_mirror($job, $node) {
    if (my $status = await_mirror($job, sub($) { 1 })->{status}) {
        monitor('block-job-cancel', device => $job, force => JSON::PP::true) if $status ne 'concluded';
        monitor('job-dismiss', id => $job) if await_mirror($job)->{status};
    }
    monitor('blockdev-del', 'node-name' => $node)
        if $node && grep { $_->{'node-name'} eq $node } monitor('query-named-block-nodes')->@*;
    return;
}

# A killed worker leaves QEMU's mirror running, and possibly the VM paused and locked. This undoes all
# that, unless the VM may have switched to the copy.
sub abandon() {
    my $noted = noted();
    return if !$noted->{qemu} || $noted->{complete} || ($noted->{switching} // '') eq 'yes';
    require PVE::CLI::qm;
    PVE::QemuConfig->lock_config($guest, sub(@) {
        my $lock = PVE::QemuConfig->load_config($guest)->{lock};
        # The mirror of a migration would have the same name.
        die "guest $guest is locked ($lock)\n" if $lock && !($lock eq LOCK && $noted->{locked});
        if (qemu_process() eq $noted->{qemu}) {
            monitor('cont') if $noted->{paused} && monitor('query-status')->{status} eq 'paused';
            stop_mirror($noted->{job} // '', $noted->{node});
        }
        PVE::QemuConfig->remove_lock($guest, LOCK) if $lock;
    });
    note('qemu=');
    return;
}

# Proxmox's worker can outlive its parent. Both inherit a pipe, whose end shows that the move is over.
sub supervise() {
    pipe(my $ended, my $running) or die "cannot create a pipe: $!\n";
    my $child = fork() // die "cannot fork: $!\n";
    run_proxmox() if !$child;
    close($running);
    my $is_cancelled = 0;
    until (IO::Select->new($ended)->can_read(1)) {
        $is_cancelled ||= -e "$state/cancel" && kill('TERM', $child);
    }
    waitpid($child, 0);
    warn "$tool was killed\n" if $? & 127;
    return;
}

supervise() if $action eq 'move';
eval { abandon(); 1 } or warn $@;
finish_snapshot() if $action ne 'abandon';
