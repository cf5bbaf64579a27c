# Runs `qm disk move` or `pct move-volume`, and records its progress in the host's note.
#
# Proxmox updates a VM's configuration about a second after QEMU has switched to the copy. After a
# crash in between, the VM would start from the outdated source. This program therefore locks the VM
# just before the switch. Proxmox then writes the configuration that it had loaded earlier, which
# names the copy and has no lock, so one atomic write ends both states.
#
# The hooks exist only in this process. No file of Proxmox changes.

use v5.36;

use IO::Handle;
use JSON::PP qw(decode_json);
use POSIX qw(WNOHANG);

# The HA manager removes every other kind of lock when it recovers a VM from a dead host.
use constant LOCK => 'create';

# $backend is blockd, lvm or zfs, and $place is the storage's prefix, volume group or dataset.
my ($state, $tool, $guest, $key, $storage, $digest, $backend, $place) = @ARGV;

# Perl closes the descriptors that it knows on exec, so no daemon inherits the host's lock.
open(my $host_lock, '>>&=', 9) or die "the host is not locked: $!\n";

sub note($line) {
    open(my $file, '>>', "$state/move") or die "cannot open $state/move: $!\n";
    print {$file} "$line\n" and $file->flush() and $file->sync()
        or die "cannot write $state/move: $!\n";
    return;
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

my ($target, $is_switching, $sees_monitor) = ('', 0, 0);

sub monitor(@command) {
    return PVE::QemuServer::Monitor::mon_cmd($guest, @command, timeout => 600);
}

# Waits until the mirror has ended or satisfies $condition, and returns QEMU's description of it.
sub await_mirror($job, $condition = sub($) { 0 }) {
    while (1) {
        my ($shown) = grep { $_->{device} eq $job } monitor('query-block-jobs')->@*;
        return $shown // {} if !$shown || $shown->{status} eq 'concluded' || $condition->($shown);
        select(undef, undef, undef, 0.02);
    }
}

# Calls $complete, which makes QEMU switch to the copy. While the note says `switching=yes`, the copy
# has every write that the guest has flushed, whether or not the switch has happened.
sub switch_to_copy($job, $complete) {
    monitor('block-job-change', id => $job, type => 'mirror', 'copy-mode' => 'write-blocking');
    my $is_synced = sub($shown) { $shown->{'actively-synced'} };
    $is_synced->(await_mirror($job, $is_synced)) or die "the mirror $job has failed\n";
    PVE::QemuConfig->set_lock($guest, LOCK);
    flush_configuration();

    # Until the switch, the guest's flushes reach only the source. Pausing flushes both volumes.
    my $must_resume = monitor('query-status')->{status} =~ /\A(?:running|suspended)\z/;
    my $result;
    eval {
        monitor('stop');
        die "the mirror $job has failed\n" if await_mirror($job, $is_synced)->{status} ne 'ready';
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

sub on_monitor_command($original, @arguments) {
    my $command = $arguments[2]->{execute};
    $sees_monitor = 1 if $command eq 'query-version';
    keep_copy_sparse($command, $arguments[2]->{arguments}) if $arguments[2]->{arguments};
    if ($command =~ /job-complete\z/ && !$is_switching) {
        die "the copy was not recorded; upgrade blockd\n" if !$target;
        my $job = $arguments[2]->{arguments};
        return switch_to_copy($job->{id} // $job->{device}, sub() { $original->(@arguments) });
    }
    return $original->(@arguments);
}

sub output_of(@command) {
    open(my $pipe, '-|', @command) or die "cannot run $command[0]: $!\n";
    my $output = do { local $/; <$pipe> };
    close($pipe) or die "`@command` failed\n";
    return $output;
}

# Returns the ID that tells the copy from a later volume with the same name.
sub target_id() {
    my $name = $target =~ s/^[^:]*://r;
    if ($backend eq 'blockd') {
        my $list = decode_json(output_of(qw(blockctl --format=json volume list)));
        my ($volume) = grep { $_->{name} eq "$place$name" } $list->{volumes}->@*;
        return $volume->{id};
    }
    my @command =
        $backend eq 'lvm'
        ? (qw(lvs --noheadings --separator | -o), 'lv_name,lv_uuid')
        : (qw(zfs list -Hp -d 1 -o), 'name,guid');
    my ($id) = output_of(@command, $place) =~ m{^ *(?:\Q$place\E/)?\Q$name\E[|\t](\S+)}m;
    return $id;
}

sub on_allocation($original, @arguments) {
    # This runs under Proxmox's lock of the guest, so the VM cannot start after the check.
    if ($tool eq 'qm' && PVE::QemuServer::check_running($guest)) {
        PVE::QemuServer::Monitor::mon_cmd($guest, 'query-version');
        die "cannot guard the move in this version of Proxmox VE; upgrade blockd\n" if !$sees_monitor;
    }
    $target = $original->(@arguments);
    my $id = eval { target_id() };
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
    die "keeping $target, which may have the newest data\n" if $is_switching;
    $original->(@arguments);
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

# Proxmox renames and deactivates the copy of a template's disk before it writes the configuration.
sub on_conversion($original, @arguments) {
    return $original->(@arguments) if $arguments[1] ne $target;
    flush_local_copy();
    return $target = $original->(@arguments);
}

sub on_configuration($original, @arguments) {
    my $names_copy = $target && ($arguments[2]->{$key} // '') =~ /\Q$target\E(?:,|\z)/;
    flush_local_copy() if $names_copy && !$is_switching;
    # From now on the guest may write to the copy, so it must never count as a partial one again.
    note('complete=yes') if $names_copy;
    $original->(@arguments);
    return if !$names_copy;
    flush_configuration();
    note('switching=no');
    return;
}

my $child = fork() // die "cannot fork: $!\n";
if (!$child) {
    require "PVE/CLI/$tool.pm";
    around('PVE::Storage::vdisk_alloc', \&on_allocation);
    around('PVE::Storage::vdisk_free', \&on_deletion);
    around('PVE::Storage::vdisk_create_base', \&on_conversion);
    around('PVE::QMPClient::cmd', \&on_monitor_command) if $tool eq 'qm';
    around('PVE::AbstractConfig::write_config', \&on_configuration);
    my @command = $tool eq 'qm' ? qw(disk move) : 'move-volume';
    @ARGV = (@command, $guest, $key, $storage, '--digest', $digest);
    "PVE::CLI::$tool"->run_cli_handler();
    exit(0);
}

my $is_cancelled = 0;
until (waitpid($child, WNOHANG)) {
    $is_cancelled ||= -e "$state/cancel" && kill('TERM', $child);
    sleep(1);
}
