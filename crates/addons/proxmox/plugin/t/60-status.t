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
    wait_until('all drives are up', sub { ctl('status')->{drives_up} == 3 });
    wait_until('all hosts have reported', sub { !ctl('df --copies=3')->{provisional} });
    status();
};
my ($total, $available, $used, $active) = @$status;
my $capacity = sum(map { $_->{capacity_bytes} } ctl('drive list')->{drives}->@*);
cmp_ok(abs($total / ($capacity / 3) - 0.95), '<', 0.04, 'three copies fit up to full_percent');
is($used + $available, $total);
ok($active);

is_deeply(without_quorum(\&status), $status, 'a short outage shows the last values');
is($PLUGIN->get_identity($SCFG, $STORE), ctl('status')->{cluster}, 'identity');

my $disk = alloc(600);
ok(io(path($disk), 'write -P 1 0 1M'));
my $used_size = sub { $PLUGIN->list_images($STORE, $SCFG, 600)->[0]->{used} };
wait_until('the list has the used size', sub { $used_size->() == MIB });
is(($PLUGIN->volume_size_info($SCFG, $STORE, $disk))[2], MIB, 'a disk has a used size');

subtest 'a storage whose class was deleted is full, and its disks work' => sub {
    local $PVE::Storage::Custom::BlockdPlugin::STATUS_TIMEOUT = 60;
    local $SCFG->{'blockd-class'} = 'deleted';
    my $warning;
    local $SIG{__WARN__} = sub($text) { $warning = $text };
    is_deeply([status()->@[1, 3]], [0, 1], 'active, without available space');
    like($warning, qr/Class deleted not found/);
    ok($PLUGIN->activate_volume($STORE, $SCFG, $disk), 'a guest can start');
};
free($disk);

ok($PLUGIN->activate_storage($STORE, $SCFG, {}));
on_node(4);
like(error_of { $PLUGIN->activate_storage($STORE, $SCFG, {}) }, qr/needs blockd on this host/);

done_testing();
