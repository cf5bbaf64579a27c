package PVE::Storage::Custom::Blockd::Notifier;

# Sends changes of blockd's health to the notification system of Proxmox VE.
#
# Every node polls the health, but only one sends. The nodes choose it through Proxmox VE's status
# broadcasts, which do not depend on blockd's quorum. The reported problems are in a shared file, so
# that another sender neither repeats them nor omits their all-clear.

use v5.36;

use JSON::PP qw(decode_json encode_json);
use List::Util qw(uniq);

use PVE::Cluster;
use PVE::INotify;
use PVE::Notify;

use PVE::Storage::Custom::Blockd::Blockctl qw(blockctl);
use PVE::Storage::Custom::Blockd::State;
use PVE::Storage::Custom::Blockd::ThinPools;

use constant {
    # The name of the templates, the notification's type, and the key of the broadcasts.
    NAME => 'blockd-health',
    POOLS_KEY => 'blockd-thin-pools',
    # Seconds after which a node's broadcast no longer counts.
    BROADCAST_MAX_AGE => 90,
    STATUS_TIMEOUT => 20,
    # Seconds after which an open problem is reported again.
    REMINDER_INTERVAL => 86_400,
};

# Seconds for which a change must last. The warnings of an ordinary reboot end sooner.
my %SETTLE_TIME = (error => 60, warning => 300, resolved => 60);
# The same for the warnings of planned work and of the resync after it, as in blockd's own alerts.
my %PLANNED_TIME = (
    HOST_MAINTENANCE => 12 * 3600,
    RESTART_PENDING => 1800,
    VOLUME_DEGRADED => 1800,
    VOLUME_SINGLE_COPY => 1800,
);

sub new($class) {
    # "changed" has the time since which each problem has differed from its last report. "unsaved"
    # has the reported problems while the shared file is read-only.
    return bless({ changed => {}, unsaved => undef }, $class);
}

my sub shared_file() {
    return "$PVE::Storage::Custom::Blockd::State::SHARED_DIR/notified.json";
}

# Returns the problems by a key that stays the same while the counts in their texts change.
my sub current_problems() {
    my $status = blockctl('get the health', [qw(status)], timeout => STATUS_TIMEOUT);
    my %problems;
    for my $problem ($status->{problems}->@*) {
        my $place = keys %problems;
        $problems{ $problem->{key} } = {
            $problem->%{qw(code severity caused_by)},
            text => $problem->{summary},
            action => join('; ', grep { length } $problem->@{qw(remedy plan)}),
            place => $place,
        };
        # A cause comes before its consequences, and must not be reported later than they are.
        $problems{ $problem->{caused_by} }->{severity} = 'error'
            if $problem->{caused_by} && $problem->{severity} eq 'error';
    }
    return \%problems;
}

# Publishes the problems of this host's thin pools, and returns those of all hosts.
my sub pool_problems() {
    my $own = eval { PVE::Storage::Custom::Blockd::ThinPools::problems(PVE::INotify::nodename()) }
        or warn $@;
    PVE::Cluster::broadcast_node_kv(POOLS_KEY, encode_json($own)) if $own;
    return map { decode_json($_)->%* } values PVE::Cluster::get_node_kv(POOLS_KEY)->%*;
}

my sub outage($error) {
    my ($cause, $remedy) = split(/; fix: /, $error =~ s/^blockd: cannot [^:]*: |\s+\z//gr, 2);
    return {
        code => 'METADATA_NO_QUORUM',
        severity => 'error',
        text => 'Host ' . PVE::INotify::nodename() . " cannot reach the cluster: $cause",
        action => $remedy // 'run blockctl doctor',
        place => -1,
    };
}

# The sender is the first node by name that reaches blockd, or the first of all if none does.
my sub is_sender($time, $is_cut_off) {
    my $here = PVE::INotify::nodename();
    PVE::Cluster::broadcast_node_kv(NAME, "$time $is_cut_off");
    my $broadcasts = PVE::Cluster::get_node_kv(NAME);
    for my $node (grep { $_ ne $here } keys %$broadcasts) {
        my ($sent, $is_other_cut_off) = split(' ', $broadcasts->{$node});
        next if abs($time - $sent) > BROADCAST_MAX_AGE;
        return 0 if ($is_other_cut_off <=> $is_cut_off || $node cmp $here) < 0;
    }
    return 1;
}

my sub try_save($problems) {
    return eval { PVE::Storage::Custom::Blockd::State::save(shared_file(), $problems); 1 };
}

my sub load_reported($self) {
    my $shared = PVE::Storage::Custom::Blockd::State::load(shared_file()) // {};
    my $unsaved = $self->{unsaved} // return $shared;
    # The other side of a partition may have reported problems too.
    my $merged = { %$shared, %$unsaved };
    return $unsaved if !try_save($merged);
    $self->{unsaved} = undef;
    return $merged;
}

my sub severity($problem) {
    return $problem ? $problem->{severity} : 'resolved';
}

my sub settle_time($problem) {
    my $severity = severity($problem);
    return ($severity eq 'warning' && $PLANNED_TIME{ $problem->{code} }) || $SETTLE_TIME{$severity};
}

# Returns the keys of the problems whose change or reminder is due.
my sub settled_changes($self, $time, $reported, $current) {
    my @keys = grep { severity($reported->{$_}) ne severity($current->{$_}) }
        uniq(sort(keys(%$reported), keys(%$current)));
    # A warning that has a cause is listed in the notifications of that cause.
    @keys = grep { severity($current->{$_}) ne 'warning' || !$current->{$_}->{caused_by} } @keys;
    my $since = $self->{changed} = { map { $_ => $self->{changed}->{$_} // $time } @keys };
    # With abs(), a clock that is set back does not delay a report.
    my @changed = grep { abs($time - $since->{$_}) >= settle_time($current->{$_}) } @keys;
    my @open = grep { $current->{$_} } sort keys %$reported;
    my $is_overdue =
        grep { abs($time - ($reported->{$_}->{sent} // 0)) >= REMINDER_INTERVAL } @open;
    return uniq(@changed, $is_overdue ? @open : ());
}

my sub notify($reported, $current, @keys) {
    my %others = %$current;
    my @new = sort { $a->{severity} cmp $b->{severity} || $a->{place} <=> $b->{place} }
        grep { defined } delete(@others{@keys});
    my @resolved = map { $reported->{$_} } grep { !$current->{$_} } @keys;
    my $summary =
        @new ? $new[0]->{text}
        : %others ? "Resolved: $resolved[0]->{text}"
        : 'The cluster is healthy again';
    # The summary is a mail's subject. The body lists the metads with their addresses.
    $summary =~ s/ \((?:un)?reachable: .*//s;
    my $fields = { type => NAME, hostname => PVE::INotify::nodename() };
    my $data = {
        hostname => $fields->{hostname},
        summary => $summary,
        new => \@new,
        resolved => \@resolved,
        others => [@others{ sort keys %others }],
    };
    PVE::Notify::notify(@new ? $new[0]->{severity} : 'info', NAME, $data, $fields);
    return;
}

# Checks the health, and sends at most one notification. $time is the Unix time in seconds.
sub poll($self, $time) {
    my $current = eval { current_problems() };
    my $error = $@;
    PVE::Cluster::cfs_update();
    my $reported = load_reported($self);
    my $is_sender = is_sender($time, $current ? 0 : 1);
    # An outage says nothing about the earlier problems, so they stay.
    $current //= { %$reported, METADATA_NO_QUORUM => outage($error) };
    $current = { %$current, pool_problems() };
    my @keys = settled_changes($self, $time, $reported, $current);
    return if !$is_sender || !@keys;

    notify($reported, $current, @keys);
    delete($self->{changed}->@{@keys});
    delete($reported->@{@keys});
    $reported->{$_} = { $current->{$_}->%*, sent => $time } for grep { $current->{$_} } @keys;
    $self->{unsaved} = try_save($reported) ? undef : $reported;
    return;
}

1;
