package PVE::Storage::Custom::Blockd::Records;

# Describes the guests for blockd-backup. GuestRecord in rows/guests.proto explains the fields. Each
# byte of a file becomes one character, so that any encoding survives.

use v5.36;

use List::Util qw(first);

use PVE::Cluster;
use PVE::Storage;

use PVE::Storage::Custom::Blockd::Guests;
use PVE::Storage::Custom::Blockd::Owner;

use constant BYTES_MAX => 64 << 10;

# The line in a guest's notes that says which restore has locked it or has reserved its ID.
our $MARK = qr/(Locked|Reserved) by blockd job j([0-9]+)/;

# The settings that describe a passing state, or that refer to data which no point contains.
our $TRANSIENT = qr/lock|parent|snaptime|snapstate|vmstate|running[a-z-]+|unused[0-9]+/;

sub firewall_file($vmid) {
    return "$PVE::Storage::Custom::Blockd::Owner::PVE_DIR/firewall/$vmid.fw";
}

# Returns the name in blockd for a volume ID, or undef if it is on another storage or is a path.
sub volume_of($volid) {
    my ($storeid, $volname) = $volid =~ /\A([^:]+):(.+)\z/ or return undef;
    return (PVE::Storage::Custom::BlockdPlugin->prefixes()->{$storeid} // return undef) . $volname;
}

# Returns the job whose mark of this kind is on the guest, or 0.
sub marking_job($guest, $kind) {
    return (map { /\A#$MARK\z/ && $1 eq $kind ? int($2) : () } $guest->{lines}->@*)[-1] // 0;
}

my sub is_off($setting, $option) {
    return scalar($setting =~ /(?:^|,)(?:$option)=(?:0|off|no|false)(?:,|\z)/i);
}

sub record($guest) {
    my $config = $guest->{config};
    my $sources = PVE::Storage::Custom::Blockd::Guests::disks($guest);
    my (@disks, @outside);
    for my $slot (sort keys %$sources) {
        if (defined(my $volume = volume_of($sources->{$slot}))) {
            push @disks, { slot => $slot, volume => $volume };
        } elsif (!is_off($config->{$slot}, 'backup')) {
            push @outside, $slot;
        }
    }
    my $text = join('', map { "$_\n" } grep { !/\A(?:$TRANSIENT:|#$MARK\z)/ } $guest->{lines}->@*);
    my $firewall = PVE::Storage::Custom::Blockd::Owner::read_file(firewall_file($guest->{id})) // '';
    my $fits = length($text) + length($firewall) <= BYTES_MAX;
    warn "the configuration of guest $guest->{id} exceeds 64 KiB, so only its disks are protected\n"
        if @disks && !$fits;
    return {
        owner => PVE::Storage::Custom::Blockd::Owner::identity(),
        vmid => int($guest->{id}),
        kind => $guest->{is_vm} ? 'vm' : 'container',
        uuid => lc((($config->{smbios1} // '') =~ /(?:^|,)uuid=([0-9a-f-]{36})/i)[0] // ''),
        title => substr($config->{name} // $config->{hostname} // '', 0, 64) =~ s/[^ -~]/?/gr,
        disks => \@disks,
        outside => \@outside,
        configuration => @disks && $fits ? $text : '',
        firewall => @disks && $fits ? $firewall : '',
    };
}

# Returns the volume whose snapshots need a freeze, if any. A guest's disks are sealed together, so
# one is enough. The file systems of a container are frozen by the mappers of its devices.
my sub freeze_volume($guest, $record) {
    my $agent = $guest->{config}->{agent} // '';
    return undef if $guest->{config}->{template};
    return undef if $agent !~ /(?:^|,)(?:enabled=)?(?:1|on|yes|true)(?:,|\z)/i;
    return undef if is_off($agent, 'freeze-fs|freeze-fs-on-backup|guest-fsfreeze');
    my @volumes = map { $_->{volume} } grep { $_->{slot} !~ /^(?:efi|tpm)/ } $record->{disks}->@*;
    # A disk with another guest's number may be captured with that guest.
    return (first { /\bvm-$guest->{id}-/ } @volumes) // $volumes[0];
}

# Returns what blockd-backup needs to know. Its type Site explains the fields.
sub site() {
    PVE::Cluster::cfs_update(1);
    my $dir = $PVE::Storage::Custom::Blockd::Owner::PVE_DIR;
    my %site = (
        # The file .vmlist has a version for each guest's configuration, and .members has the quorum.
        watch => [map { "$dir/$_" } qw(.vmlist .members storage.cfg blockd-owner firewall)],
        agents => [],
        records => [],
        guests_elsewhere => [],
        restores_elsewhere => [],
    );
    for my $guest (PVE::Storage::Custom::Blockd::Guests::list()) {
        if (!$guest->{is_local}) {
            push $site{guests_elsewhere}->@*, int($guest->{id});
            push $site{restores_elsewhere}->@*, marking_job($guest, 'Reserved') || ();
            next;
        }
        # A file that has vanished since it was listed has no lines.
        next if !$guest->{lines}->@* || ($guest->{config}->{lock} // '') =~ /\A(?:create|destroyed)\z/;
        my $record = record($guest);
        push $site{records}->@*, $record;
        push $site{agents}->@*, [int($guest->{id}), freeze_volume($guest, $record) // next];
    }
    # Without a quorum, the configurations may be outdated.
    return { %site, records => [] } if !PVE::Cluster::check_cfs_quorum(1);
    return { %site, owner => PVE::Storage::Custom::Blockd::Owner::identity() };
}

1;
