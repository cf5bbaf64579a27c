package PVE::Storage::Custom::Blockd::Wait;

# Makes tasks wait until their storage is usable. Proxmox VE starts a guest only once at boot, and
# its own quorum may arrive before that of blockd.

use v5.36;

use Fcntl qw(O_NOFOLLOW O_NONBLOCK O_RDONLY);
use List::Util qw(max);
use POSIX qw(ceil);

use PVE::Storage::Custom::Blockd::Blockctl qw(blockctl is_outage local_node now run_program);
use PVE::Storage::Custom::Blockd::Guests;
use PVE::Storage::Custom::Blockd::Qemu;
use PVE::Storage::Custom::Blockd::Shutdown;

use constant {
    # Seconds between two lines in the task's log.
    REPORT_INTERVAL => 15,
    # Seconds for a trial read. blockd gives up on opening a volume after six.
    READ_TIMEOUT => 15,
};

# A task waits for $TIMEOUT seconds, or until the host has been up for $BOOT_TIMEOUT if that is
# later. Guests start in turn, so a long timeout for each would hold up those on other storages.
our $TIMEOUT = 180;
our $BOOT_TIMEOUT = 900;

# blockd-backup writes "pending" into this file until it has looked whether another site has promoted
# any guest, and then a warning if it could not tell.
our $OWNERS_FILE = '/run/blockd-backup/owners';

# When a process last gave up on a volume.
my %gave_up;

# Within Proxmox VE only a task may wait, because it has a process, a log and a Stop button of its
# own. An incoming migration fails instead, which leaves its VM running.
my sub may_wait() {
    return 0 if $ENV{PVE_MIGRATED_FROM};
    return !PVE::RESTEnvironment->can('is_worker') || PVE::RESTEnvironment->is_worker();
}

# Calls $attempt until it neither returns an obstacle nor dies of an outage. Its parameter says
# whether the attempt is the last.
my sub retry($volume, $attempt) {
    my ($start, $next_report) = (now(), 0);
    # The monotonic clock starts at boot.
    my $deadline = max($start + $TIMEOUT, $BOOT_TIMEOUT);
    # qemu-server ignores the first errors of a cloud-init drive, which must not multiply the wait.
    my $key = "$$ $volume";
    $deadline = $start if $gave_up{$key} && $start - $gave_up{$key} < $TIMEOUT;
    while (1) {
        my $is_last = now() >= $deadline;
        my $obstacle = eval { $attempt->($is_last) // '' } // (is_outage($@) ? $@ : die $@);
        last if !$obstacle;
        $obstacle =~ s/^blockd: |\s+\z//g;
        if ($is_last || PVE::Storage::Custom::Blockd::Shutdown::is_host_stopping()) {
            $gave_up{$key} = now();
            my $waited = int(now() - $start);
            die "blockd: volume $volume is not usable after $waited s: $obstacle\n";
        }
        if (now() >= $next_report) {
            my $left = max(1, ceil($deadline - now()));
            print STDERR "blockd: waiting up to $left s for volume $volume: $obstacle\n";
            $next_report = now() + REPORT_INTERVAL;
        }
        sleep(1);
    }
    printf STDERR "blockd: waited %d s for volume %s\n", now() - $start, $volume if $next_report;
    return;
}

my sub show($volume) {
    return blockctl("look up volume $volume", [qw(volume show), $volume, '--chunks=0']);
}

# Returns why a client cannot read the volume yet. metad cannot tell: a new leader lists all drives
# as up, and only a session finds out which replicas it needs after a power failure.
my sub read_obstacle($volume) {
    my $path = PVE::Storage::Custom::Blockd::Qemu::path($volume);
    my @read = (qw(qemu-io -r -f raw -c), 'read -q 0 512', $path);
    my (undef, $stderr) = run_program(\@read, READ_TIMEOUT);
    # The guest's own client will report the errors for which blockd does not advise a retry.
    return $stderr =~ /^server reported: (.*(?:\. Retry|then retry)\b.*)/m ? $1 : undef;
}

# Opening a volume would fence a guest that runs on another node and has not reconnected yet.
my sub belongs_to_local_guest($volid) {
    my @users = grep { PVE::Storage::Custom::Blockd::Guests::uses($_, $volid) }
        PVE::Storage::Custom::Blockd::Guests::list();
    return @users && !grep { !$_->{is_local} } @users;
}

my sub owners_verdict() {
    # The daemon is not root, and must not be able to put a secret or an endless pipe in its place.
    sysopen(my $handle, $OWNERS_FILE, O_RDONLY | O_NOFOLLOW | O_NONBLOCK) or return '';
    my $text = '';
    sysread($handle, $text, 1000);
    return $text =~ s/\n.*//sr;
}

# In a task, waits until the cluster responds to a query for the volume.
sub until_reachable($volume) {
    retry($volume, sub($) { show($volume); return }) if may_wait();
    return;
}

# Calls $acquire, which obtains this node's right to open the volume. In a task, this repeats until
# the guest that has the volume could start.
sub until_usable($volid, $volume, $acquire) {
    return $acquire->() if !may_wait();
    my $attempt = sub($is_last) {
        return 'blockd is checking whether another site has promoted its guest'
            if !$is_last && now() < $BOOT_TIMEOUT && owners_verdict() eq 'pending';
        $acquire->();
        return if !belongs_to_local_guest($volid) || local_node()->{open}->{$volume};
        my $obstacle = read_obstacle($volume);
        # It must remain possible to back up or move a disk that can only be read.
        return $obstacle if $obstacle || $is_last;
        my ($in_sync, $needed) = show($volume)->@{qw(lowest_in_sync min_in_force)};
        return if $in_sync >= $needed;
        return "writes need $needed copies in sync, and it has $in_sync";
    };
    retry($volume, $attempt);
    my $verdict = owners_verdict();
    warn "blockd: another site may have promoted volume $volume; the check has not succeeded: $verdict\n"
        if length($verdict) && now() < $BOOT_TIMEOUT;
    return;
}

1;
