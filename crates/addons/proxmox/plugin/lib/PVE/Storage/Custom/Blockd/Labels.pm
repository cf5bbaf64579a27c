package PVE::Storage::Custom::Blockd::Labels;

# Maintains the labels that group volumes by guest. docs/reference/integrations.md lists them.
#
# The guests' configurations decide, and not the volumes' names. Proxmox VE does not tell a storage
# when a configuration changes, so blockd-pve-labels.service calls update_all() periodically.

use v5.36;

use PVE::Storage::Custom::Blockd::Blockctl qw(blockctl);
use PVE::Storage::Custom::Blockd::BlockSize;
use PVE::Storage::Custom::Blockd::Guests;
use PVE::Storage::Custom::Blockd::Owner;

use constant VALUE_MAX => 255;

my %NO_GUEST = map { ("pve.$_" => undef) } qw(guest name disk elsewhere state branch);

# Returns the options for blockctl that label a new volume of a guest.
sub options($vmid, $volname) {
    my @labels = ('pve.owner=' . PVE::Storage::Custom::Blockd::Owner::identity());
    push @labels, "pve.guest=$vmid"
        if !PVE::Storage::Custom::Blockd::Guests::is_temporary($volname // '');
    return map { "--label=$_" } @labels;
}

# Returns the options that label an empty volume. A move or a restore may fill it for hours, and no
# plan may capture the partial copy, so it joins its guest only when the configuration names it.
sub options_for_empty() {
    return ('--label=pve.owner=' . PVE::Storage::Custom::Blockd::Owner::identity(), '--label=pve.new=1');
}

# Changes the labels that differ from those in the volume's description. undef removes a label.
sub set($shown, %wanted) {
    my @keys = grep { ($wanted{$_} // '') ne ($shown->{labels}->{$_} // '') } sort keys %wanted;
    my @changes = map { defined($wanted{$_}) ? "$_=$wanted{$_}" : "$_-" } @keys or return;
    blockctl("label volume $shown->{name}", [qw(volume label), $shown->{name}, @changes]);
    return;
}

sub leave_group($shown) {
    return set($shown, %NO_GUEST);
}

my sub value($text) {
    return length($text) ? substr($text =~ s/[^ -~]/?/gr, 0, VALUE_MAX) : undef;
}

# Returns the labels that the guests' volumes should have, by the volumes' names. $find returns the
# description for a volume ID of Proxmox VE, or undef if this cluster has no such volume in blockd.
my sub plan($identity, $find, @guests) {
    my %wanted;
    for my $guest (sort { $a->{id} <=> $b->{id} } @guests) {
        my $config = $guest->{config};
        for my $shown (map { $find->($_) // () } keys $guest->{volids}->%*) {
            # A live restore names its disks before it has filled them.
            next if $shown->{labels}->{'pve.new'} && ($config->{lock} // '') eq 'create';
            $wanted{ $shown->{name} }->@{qw(pve.owner pve.new)} = ($identity, undef);
        }

        my $disks = PVE::Storage::Custom::Blockd::Guests::disks($guest);
        my (@members, @elsewhere);
        for my $key (sort keys %$disks) {
            my $shown = $find->($disks->{$key});
            my $labels = $shown && $wanted{ $shown->{name} };
            # A disk that two guests share is in the group of the first.
            if (!$labels || $labels->{'pve.guest'}) {
                push @elsewhere, $key;
                next;
            }
            $labels->@{qw(pve.guest pve.disk)} = ($guest->{id}, $key);
            my $is_marked = PVE::Storage::Custom::Blockd::BlockSize::is_marked($config->{$key});
            $labels->{ +PVE::Storage::Custom::Blockd::BlockSize::LABEL } =
                $is_marked ? PVE::Storage::Custom::Blockd::BlockSize::PHYSICAL_BYTES : undef;
            # A metadata restore can lose a running VM's label. See Hibernation.pm.
            $labels->{'pve.branch'} = $shown->{branch} if $guest->{is_local} && !$config->{vmstate};
            push @members, $labels;
        }
        for my $labels (@members) {
            $labels->{'pve.name'} = value($config->{name} // $config->{hostname});
            $labels->{'pve.elsewhere'} = value("@elsewhere");
            $labels->{'pve.state'} =
                $config->{vmstate} ? 'hibernated' : $config->{template} ? 'template' : undef;
        }
    }
    return \%wanted;
}

# Updates the labels of all volumes of this cluster, and returns a message for each failure.
# $prefixes maps the ID of each blockd storage to the text that precedes its volumes' names.
sub update_all($prefixes) {
    state %was_unused;
    my $identity = PVE::Storage::Custom::Blockd::Owner::identity();

    # The volumes are listed before the configurations are read. In the other order, a VM could
    # hibernate and be rewound in between, and pve.branch would vouch for the rewound disk.
    my %volumes = map { $_->{name} => $_ }
        grep { !PVE::Storage::Custom::Blockd::Owner::is_foreign($_, $identity) }
        blockctl('list the volumes', [qw(volume list)])->{volumes}->@*;
    my @guests = PVE::Storage::Custom::Blockd::Guests::list();
    # Without a quorum, the configurations may be outdated.
    require PVE::Cluster;
    return if !PVE::Cluster::check_cfs_quorum(1);

    my $find = sub($volid) {
        my ($storeid, $volname) = $volid =~ /\A([^:]+):(.+)\z/ or return undef;
        return $volumes{ ($prefixes->{$storeid} // return undef) . $volname };
    };
    my $wanted = plan($identity, $find, @guests);

    my (%is_unused, @failures);
    for my $shown (@volumes{ sort keys %volumes }) {
        my %labels = ($wanted->{ $shown->{name} } // {})->%*;
        if (!$labels{'pve.guest'} && $shown->{labels}->{'pve.owner'}) {
            # One pass can miss a configuration that a migration is moving to another directory.
            $is_unused{ $shown->{id} } = 1;
            %labels = (%labels, %NO_GUEST) if $was_unused{ $shown->{id} };
        }
        eval { set($shown, %labels); 1 } or push @failures, $@;
    }
    %was_unused = %is_unused;
    return @failures;
}

1;
