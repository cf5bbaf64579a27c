#!/usr/bin/perl -T

use v5.36;

use Test::More;

use TestCluster;

use List::Util qw(sum);

my sub status() {
    return [$PLUGIN->status($STORE, $SCFG, {})];
}

# Makes the cluster hang while $code runs.
my sub without_quorum($code) {
    ctl('dev kill m1 m2 m3 --signal STOP');
    my $result = eval { $code->() } // $@;
    ctl('dev start m1 m2 m3');
    return $result;
}

like(
    without_quorum(\&status),
    qr/status of storage '$STORE': the cluster did not respond within 0.4 s/,
    'status gives up on a cluster that hangs',
);

my $status = do {
    # A busy machine must not fail this test. The benchmark checks the time.
    no warnings 'once';
    local $PVE::Storage::Custom::BlockdPlugin::STATUS_TIMEOUT = 60;
    wait_until('all drives are up', sub { ctl('cluster status')->{drives_up} == 3 });
    status();
};
my ($total, $available, $used, $active) = @$status;
my $capacity = sum(map { $_->{capacity_bytes} } ctl('drive list')->{drives}->@*);
is($total, int($capacity / 3), 'the size allows for three copies');
is($used + $available, $total);
ok($active);

is_deeply(without_quorum(\&status), $status, 'a short outage shows the last values');
is($PLUGIN->get_identity($SCFG, $STORE), ctl('cluster status')->{cluster}, 'identity');

ok($PLUGIN->activate_storage($STORE, $SCFG, {}));
on_node(4);
like(error_of { $PLUGIN->activate_storage($STORE, $SCFG, {}) }, qr/needs blockd on this node/);

done_testing();
