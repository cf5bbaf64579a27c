package PVE::Storage::Custom::Blockd::ThinPools;

# Watches the thin pools and ZFS pools in which "blockctl proxmox adopt" has put a drive. The guests
# that remain in such a pool can fill it, and blockd would notice that only when the drive fails.

use v5.36;

use List::Util qw(sum0);

use PVE::Storage::Custom::Blockd::Blockctl qw(run_program);

use constant {
    WARNING_PERCENT => 85,
    # An adoption itself reserves almost 85 % of a ZFS pool.
    ZFS_WARNING_PERCENT => 90,
    ERROR_PERCENT => 95,
    TIMEOUT => 10,
};

# The tests change these.
our $DEVICES = '/dev/mapper/*-blockd--adopt--*';
our @COMMAND = (
    qw(env LC_ALL=C lvs --noheadings --nosuffix --units b --separator | -o),
    'vg_name,lv_name,pool_lv,lv_size,data_percent,metadata_percent',
);
our $ZVOL_DIR = '/dev/zvol';
our @ZFS_COMMAND = (qw(zfs list -Hp -o), 'name,used,available');

my sub zfs_problems($node) {
    return {} if !-d $ZVOL_DIR;
    my ($status, $stderr, $stdout) = run_program(\@ZFS_COMMAND, TIMEOUT);
    die "cannot list the ZFS datasets: $stderr\n" if $status;
    my %rows = map { $_->[0] => $_ } map { [split(/\t/)] } split(/\n/, $stdout);
    my %problems;
    for my $dataset (grep { $rows{"$_/blockd-adopt-zvol"} } keys %rows) {
        my (undef, $used, $available) = $rows{$dataset}->@*;
        my $percent = int(100 * $used / ($used + $available));
        next if $percent < ZFS_WARNING_PERCENT;
        $problems{"THIN_POOL_FULL $node $dataset"} = {
            code => 'THIN_POOL_FULL',
            severity => $percent < ERROR_PERCENT ? 'warning' : 'error',
            text => "ZFS dataset $dataset on $node, which holds a drive, is nearly full ($percent %)",
            action => "move guests out of the pool, run fstrim in them, or extend the pool",
        };
    }
    return \%problems;
}

my sub lvm_problems($node) {
    my @devices = glob($DEVICES) or return {};
    my ($status, $stderr, $stdout) = run_program(\@COMMAND, TIMEOUT);
    die "cannot list the thin pools: $stderr\n" if $status;
    my @rows = map { [split(/\|/, $_, -1)] } split(' ', $stdout);
    my %problems;
    for my $row (@rows) {
        my ($group, $pool, undef, $size, $data, $metadata) = @$row;
        my @volumes = grep { $_->[0] eq $group && $_->[2] eq $pool } @rows;
        next if !length($data) || !grep { $_->[1] eq "blockd-adopt-$pool" } @volumes;
        # Data cannot overflow a pool that has room for all its volumes.
        my $is_overcommitted = sum0(map { $_->[3] } @volumes) > $size;
        my $percent = $is_overcommitted && $data > $metadata ? $data : $metadata;
        next if $percent < WARNING_PERCENT;
        $problems{"THIN_POOL_FULL $node $group/$pool"} = {
            code => 'THIN_POOL_FULL',
            severity => $percent < ERROR_PERCENT ? 'warning' : 'error',
            text => "Thin pool $group/$pool on $node, which holds a drive, is nearly full"
                . " (data $data %, metadata $metadata %)",
            action => "move guests out of the pool, run fstrim in them, or extend it with lvextend",
        };
    }
    return \%problems;
}

# Returns the problems of this host, whose name is $node, in the form that Notifier.pm uses.
sub problems($node) {
    return { lvm_problems($node)->%*, zfs_problems($node)->%* };
}

1;
