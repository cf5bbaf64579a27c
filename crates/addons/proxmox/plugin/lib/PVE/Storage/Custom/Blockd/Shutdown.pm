package PVE::Storage::Custom::Blockd::Shutdown;

# Keeps blockd and metad running on a host that shuts down, while other hosts' guests need them.
#
# When a UPS shuts all hosts down, those with few guests finish first. Each enters maintenance
# before it asks "host ok-to-stop", which counts nodes in maintenance as stopped. Two hosts
# therefore never both leave in reliance on each other.

use v5.36;

use List::Util qw(uniq);

use PVE::Storage::Custom::Blockd::Blockctl qw(blockctl local_node now run_program);
use PVE::Storage::Custom::Blockd::Maintenance;

# Seconds to wait for a cluster that does not respond. This outlasts an election.
our $OUTAGE_TIMEOUT = 20;

our @SYSTEM_STATE_COMMAND = qw(systemctl is-system-running);

# Returns whether the whole host is shutting down or rebooting.
sub is_host_stopping() {
    my (undef, undef, $state) = eval { run_program(\@SYSTEM_STATE_COMMAND, 30) };
    # Any other error, such as the interruption of a task, belongs to the caller.
    die $@ if !defined($state) && $@ !~ /^open3: /;
    return ($state // '') eq "stopping\n";
}

# Returns the other nodes whose guests could be blocked if this host stopped now. Every attached
# volume counts, because a linked clone also needs the replicas of its template.
sub dependent_nodes() {
    my $here = local_node()->{name};
    return () if blockctl('check this host', [qw(host ok-to-stop), $here], is_check => 1)->{ok};
    my $nodes = blockctl('list the hosts', [qw(host list)])->{nodes};
    my %is_up = map { $_->{name} => $_->{up} } @$nodes;
    my $volumes = blockctl('list the volumes', [qw(volume list)])->{volumes};
    return uniq(sort grep { $_ ne $here && $is_up{$_} } map { $_->{attached} // () } @$volumes);
}

# If the host is shutting down, enters maintenance and waits for at most $timeout seconds until no
# guest depends on the host. Returns false if it gave up.
sub prepare($timeout) {
    return 1 if !is_host_stopping();
    my ($deadline, $last_response, $reported) = (now() + $timeout, now(), '');
    while (1) {
        # Other guests still need this host if, for example, its root file system is full.
        eval { PVE::Storage::Custom::Blockd::Maintenance::enter(); 1 } or warn $@;
        my $nodes = eval { join(', ', dependent_nodes()) };
        return 1 if defined($nodes) && $nodes eq '';
        my $reason = defined($nodes) ? "guests on $nodes need this host\n" : $@;
        $last_response = now() if defined($nodes);
        if (now() >= $deadline || now() - $last_response > $OUTAGE_TIMEOUT) {
            print STDERR "the shutdown continues anyway: $reason";
            return 0;
        }
        printf STDERR 'waiting up to %d s: %s', $deadline - now(), $reason if $reason ne $reported;
        $reported = $reason;
        sleep(1);
    }
}

1;
