#!/usr/bin/perl -T

use v5.36;

use Test::More;

use TestCluster;

use PVE::Storage::Custom::Blockd::Notifier;

no warnings qw(once redefine);

my %notifiers = map { $_ => PVE::Storage::Custom::Blockd::Notifier->new() } 1 .. 3;
my $time = 0;

# Lets the nodes poll once in each simulated minute, and returns their notifications.
my sub run_minutes($minutes, @nodes) {
    for (1 .. $minutes) {
        $time += 60;
        for my $node (@nodes) {
            on_node($node);
            $notifiers{$node}->poll($time);
        }
    }
    return splice(@PVE::Notify::SENT);
}

my sub describe(@sent) {
    return join("\n", map { "$_->{fields}->{hostname} $_->{severity} $_->{summary}" } @sent);
}

my sub wait_until_healthy() {
    return wait_until('it is healthy', sub { eval { !ctl('status')->{checks}->@* } });
}

wait_until_healthy();
is(describe(run_minutes(6, 1 .. 3)), '', 'a healthy cluster is silent');

subtest 'a problem and its end are reported once' => sub {
    ctl('host maintenance on n3');
    is(describe(run_minutes(7, 1 .. 3)), '', 'planned work is silent');
    $time += 12 * 3600;
    is(describe(run_minutes(8, 1 .. 3)), 'pve1 warning Host n3 is in maintenance');
    is(describe(run_minutes(8, 2, 3)), '', 'the next sender does not repeat it');
    $time += 24 * 3600;
    is(describe(run_minutes(2, 2, 3)), 'pve2 warning Host n3 is in maintenance', 'a reminder');
    ctl('host maintenance off n3');
    is(describe(run_minutes(3, 2, 3)), 'pve2 info The cluster is healthy again');
};

subtest 'an adopted thin pool is reported if its guests can fill it' => sub {
    my $run = sub($disk_size) {
        my @lvs = ('pve|data||1000|96.00|3.00', 'pve|blockd-adopt-data|data|700|99.00|');
        push @lvs, "pve|vm-100-disk-0|data|$disk_size|50.00|";
        {
            local $PVE::Storage::Custom::Blockd::ThinPools::DEVICES = '/dev/null';
            local @PVE::Storage::Custom::Blockd::ThinPools::COMMAND = ('printf', '  %s\n', @lvs);
            run_minutes(1, 3);
        }
        return describe(run_minutes(2, 2));
    };
    like($run->(530), qr{\Apve2 error Thin pool pve/data on pve3, .*\z});
    is($run->(280), 'pve2 info The cluster is healthy again');
};

subtest 'an adopted ZFS pool is reported if it is nearly full' => sub {
    local $PVE::Storage::Custom::Blockd::ThinPools::ZVOL_DIR = '/dev';
    for my $case ([83], [90, 'warning'], [96, 'error']) {
        my ($used, @expected) = @$case;
        my @rows = (qw(other 99 1 r/data), $used, 100 - $used, qw(r/data/blockd-adopt-zvol 50 50));
        local @PVE::Storage::Custom::Blockd::ThinPools::ZFS_COMMAND = ('printf', '%s\t%s\t%s\n', @rows);
        my $problems = PVE::Storage::Custom::Blockd::ThinPools::problems('pve1');
        is_deeply([map { $_->{severity} } values %$problems], \@expected);
    }
};

subtest 'a host that is cut off from blockd leaves the sending to others' => sub {
    for (1 .. 3) {
        is(describe(run_minutes(1, 2)), '');
        local @PVE::Storage::Custom::Blockd::Blockctl::COMMAND = ('false');
        is(describe(run_minutes(1, 1)), '');
    }
};

subtest 'the loss of both quorums is reported, and so is its end' => sub {
    run_minutes(1, 1 .. 3);
    ctl('dev kill m1 m2');
    wait_until('the quorum is lost', sub { !eval { ctl('host list') } });
    {
        local *PVE::Storage::Custom::Blockd::State::save = sub(@) { die "read-only\n" };
        like(describe(run_minutes(4, 2, 3)), qr/\Apve2 error .*lost their quorum.* needed\z/);
    }
    ctl('dev start m1 m2');
    wait_until_healthy();
    is(describe(run_minutes(4, 1 .. 3)), 'pve1 info The cluster is healthy again');
};

done_testing();
