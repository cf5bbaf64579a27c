#!/usr/bin/perl -T

use v5.36;

use Test::More;

use TestCluster;
use TestVm;

no warnings 'once';

my sub shut_down($node, $timeout = 60, $state = 'stopping') {
    on_node($node);
    local @PVE::Storage::Custom::Blockd::Shutdown::SYSTEM_STATE_COMMAND = ('echo', $state);
    return PVE::Storage::Custom::Blockd::Shutdown::prepare($timeout);
}

my sub boot($node) {
    on_node($node);
    return PVE::Storage::Custom::Blockd::Maintenance::leave();
}

my sub expire_after($seconds) {
    on_node(2);
    local $PVE::Storage::Custom::Blockd::Maintenance::MAX_DURATION = $seconds;
    return PVE::Storage::Custom::Blockd::Maintenance::expire();
}

my sub in_maintenance() {
    return join(' ', map { $_->{maintenance} ? $_->{name} : () } ctl('host list')->{nodes}->@*);
}

on_node(3);
my $vm = TestVm->start(100, alloc(100));

subtest 'a reboot enters and leaves maintenance' => sub {
    shut_down(1, 60, 'running');
    is(in_maintenance(), '', 'stopping the service alone does nothing');
    ok(shut_down(1), 'a single host does not wait for the guests of others');
    expire_after(1200);
    boot(2);
    is(in_maintenance(), 'n1');
    boot(1);
    is(in_maintenance(), '');
};

subtest 'the maintenance of a host that stays down expires' => sub {
    shut_down(1);
    expire_after(0);
    is(in_maintenance(), '');
    boot(1);
};

subtest "an administrator's maintenance stays" => sub {
    my $by_hand = sub { ctl("host maintenance $_ n1") for qw(off on) };
    for my $steps ([$by_hand, sub { shut_down(1) }], [sub { shut_down(1) }, $by_hand]) {
        $_->() for @$steps;
        expire_after(0);
        boot(1);
        is(in_maintenance(), 'n1');
        ctl('host maintenance off n1');
    }
};

subtest 'all hosts shut down together' => sub {
    ok(shut_down(1), 'the first host may go');
    ok(!shut_down(2, 0), 'the second is needed, even while the first still runs');
    ctl('dev kill n1 m1 --signal TERM');
    my $second = start_task(sub { shut_down(2, 120) or die "gave up\n" });
    wait_until('it waits', sub { (<$second> // die "it did not wait\n") =~ /guests on n3 need/ });
    ok($vm->io('write -P 1 0 4k'), 'the last guest can write');
    undef $vm;
    ok(task_succeeds($second), 'the second host goes when that guest has stopped');
    ctl('dev kill n2 m2 --signal TERM');

    local $PVE::Storage::Custom::Blockd::Shutdown::OUTAGE_TIMEOUT = 1;
    my $start = time();
    shut_down(3, 300);
    cmp_ok(time() - $start, '<', 300, 'the last host does not wait for a quorum');

    ctl('dev start m1 m2 n1 n2');
    wait_until('no host is in maintenance', sub { eval { boot($_) for 1 .. 3; !in_maintenance() } });
};

done_testing();
