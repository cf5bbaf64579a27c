package PVE::Storage::Custom::Blockd::Maintenance;

# The maintenance that a host starts when it shuts down.
#
# The host records a claim, which is the range of times in which that maintenance began. Only a
# maintenance that matches a claim is ended here, so an administrator's maintenance stays. The claim
# has a local copy, because Proxmox VE may have lost its quorum, and a shared one for other hosts.

use v5.36;

use PVE::Storage::Custom::Blockd::Blockctl qw(blockctl local_node);
use PVE::Storage::Custom::Blockd::State;

# Covers the duration of a request, and the difference between this host's clock and the leader's.
use constant MARGIN_MS => 30_000;

# Seconds after which other hosts end the maintenance. Without this limit, the replicas of a host
# that fails to boot would never be rebuilt.
our $MAX_DURATION = 1200;

my sub local_file() {
    return "$PVE::Storage::Custom::Blockd::State::LOCAL_DIR/maintenance.json";
}

my sub shared_file($id) {
    return "$PVE::Storage::Custom::Blockd::State::SHARED_DIR/maintenance-$id.json";
}

my sub claim($node, $from_ms, $to_ms) {
    my $claim = { from_ms => $from_ms, to_ms => $to_ms };
    PVE::Storage::Custom::Blockd::State::save(local_file(), $claim);
    eval { PVE::Storage::Custom::Blockd::State::save(shared_file($node->{id}), $claim); 1 }
        or warn "other hosts cannot end the maintenance if this host stays down: $@";
    return;
}

my sub is_claimed($node, $file) {
    my $since = $node->{maintenance_since_ms} // return 0;
    my $claim = PVE::Storage::Custom::Blockd::State::load($file) // return 0;
    return $claim->{from_ms} <= $since <= $claim->{to_ms};
}

my sub set($node, $state) {
    my @set = (qw(host maintenance), $state, $node->{name});
    my $changed = blockctl("turn the maintenance of host $node->{name} $state", \@set);
    say STDERR "turned the maintenance of host $node->{name} $state";
    return $changed;
}

my sub own_node() {
    return blockctl('look up this host', [qw(host show), local_node()->{name}]);
}

# Puts this host into maintenance, unless it is in maintenance already.
sub enter() {
    my $node = own_node();
    return if $node->{maintenance};
    # The request may take effect although its response is lost.
    claim($node, 1000 * time() - MARGIN_MS, 1000 * time() + MARGIN_MS);
    my $since = set($node, 'on')->{maintenance_since_ms};
    return claim($node, $since, $since);
}

# Ends the maintenance that enter() started, if this node is up.
sub leave() {
    return if !-e local_file();
    my $node = own_node();
    return if !$node->{up};
    set($node, 'off') if is_claimed($node, local_file());
    unlink(local_file(), shared_file($node->{id}));
    return;
}

# Ends the maintenance that enter() started on any host, if it has lasted too long.
sub expire() {
    my @claims = glob(shared_file('*')) or return;
    for my $node (blockctl('list the hosts', [qw(host list)])->{nodes}->@*) {
        next if !is_claimed($node, shared_file($node->{id}));
        next if abs(time() - $node->{maintenance_since_ms} / 1000) < $MAX_DURATION;
        set($node, 'off');
        unlink(shared_file($node->{id}));
    }
    return;
}

1;
