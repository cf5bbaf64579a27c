package PVE::Storage::Custom::Blockd::Access;

# Decides whether this node may open a volume. blockd lets only one node open it, unless it has
# permitted a migration or a takeover. This module derives both from the state of Proxmox VE.

use v5.36;

use Time::HiRes qw(sleep);

use PVE::INotify;

use PVE::Storage::Custom::Blockd::Blockctl qw(blockctl local_node now);
use PVE::Storage::Custom::Blockd::Device;
use PVE::Storage::Custom::Blockd::Guests;

# Seconds to wait for a volume to be served on the source of a migration. After an earlier
# migration, blockd moves it there two seconds after the previous QEMU has exited.
our $SOURCE_TIMEOUT = 5;

# Returns the volume's description, and the session of its guest if it has one.
my sub inspect($volume) {
    my $shown = blockctl("activate volume $volume", [qw(volume show), $volume, '--chunks=0']);
    my $session = $shown->{session};
    return ($shown, $session && $session->{kind} eq 'guest' ? $session : undef);
}

my sub users($volid, @node) {
    return grep { PVE::Storage::Custom::Blockd::Guests::uses($_, $volid) }
        PVE::Storage::Custom::Blockd::Guests::list(@node);
}

# Returns the VM that this process is receiving by live migration, if that VM uses the volume. A
# volume that the migration has just created as the copy of a local disk is not used by it yet.
sub incoming_vm($volid) {
    # qemu-server sets this variable before it activates the volumes of an incoming VM.
    my $source = $ENV{PVE_MIGRATED_FROM} or return undef;
    return (grep { ($_->{config}->{lock} // '') eq 'migrate' } users($volid, $source))[0];
}

# After a restart of blockd, its old sessions are listed for a while, in the state "unknown".
my sub is_served($session) {
    return $session->{node_up} && ($session->{state} // '') eq 'serving';
}

my sub permit_migration($volume, $holder, $vm) {
    my $here = local_node()->{name};
    my $deadline = now() + $SOURCE_TIMEOUT;

    # If the source's QEMU has not reconnected, opening the volume here would fence it.
    until ($holder && $holder->{node} ne $here && is_served($holder)) {
        die "blockd: cannot migrate VM $vm->{id}: volume $volume is not attached on the source;"
            . " fix: on $vm->{node}, check that blockd is running, run"
            . " 'systemctl start blockd-pve-reconnect', and migrate again\n"
            if now() > $deadline;
        sleep(0.1);
        (undef, $holder) = inspect($volume);
    }
    blockctl("migrate volume $volume", [qw(volume migrate), $volume, "--to=$here"]);
    return;
}

my sub take_over($volid, $volume, $holder, $permit, $node) {
    my ($here, $there) = ($node->{name}, $holder->{node});
    # An administrator has followed the advice below.
    return if $permit && $permit->{force} && $permit->{node} eq $here;

    my @users = users($volid);
    my $is_running = grep { PVE::Storage::Custom::Blockd::Guests::is_running_vm($_) } @users;
    # The VM has just migrated here, and has not written to this disk yet.
    return if $is_running && $node->{open}->{$volume};

    my ($foreign) = grep { !$_->{is_local} } @users;
    if ($foreign || $is_running || !@users) {
        my $user = $foreign ? "guest $foreign->{id} on $foreign->{node}" : "its user on $there";
        die "blockd: cannot activate volume $volume: it is attached on host $there; fix: stop"
            . " $user, or fence it with"
            . " 'blockctl volume migrate $volume --to $here --force REASON'\n";
    }

    my $reason = "Proxmox VE has moved guest $users[0]->{id} to $users[0]->{node}";
    warn "blockd: volume $volume is still attached on host $there, which will be fenced\n";
    blockctl(
        "take over volume $volume",
        [qw(volume migrate), $volume, "--to=$here", "--force=$reason"],
    );
    return;
}

my sub cancel_permit($volume, $permit) {
    return if !$permit || $permit->{node} ne local_node()->{name};
    blockctl("cancel the migration of volume $volume", [qw(volume migrate), $volume, '--cancel']);
    return;
}

# blockd lets the clients of one node share a volume, which backups and clones need. Proxmox VE does
# not say for which guest it activates a volume, so none may if a second guest could be starting.
my sub check_single_user($volid, $volume) {
    my @ids = map { $_->{id} } users($volid, PVE::INotify::nodename());
    die "blockd: cannot activate volume $volume: it is in use, and is a disk of the guests "
        . join(' and ', sort @ids)
        . "; fix: detach it from all but one of them\n"
        if @ids > 1;
    return;
}

# Prepares for a client on this node to open the volume, or dies if none may. $volid is the name by
# which guest configurations refer to the volume.
sub acquire($volid, $volume) {
    my ($shown, $holder) = inspect($volume);
    my $incoming = incoming_vm($volid);
    my $node = $holder && !$incoming ? local_node() : undef;
    return check_single_user($volid, $volume) if $node && $holder->{node} eq $node->{name};

    # A device from an earlier stay of the guest is fenced, and its cache is outdated. But a VM
    # that is migrating here has yet to open the device of its TPM.
    PVE::Storage::Custom::Blockd::Device::remove_if_unused($volume)
        if !grep { PVE::Storage::Custom::Blockd::Guests::is_running_vm($_) } users($volid);

    if ($incoming) {
        permit_migration($volume, $holder, $incoming);
    } elsif ($holder) {
        take_over($volid, $volume, $holder, $shown->{migration}, $node);
    } elsif ($shown->{migration} && !$shown->{migration}->{force}) {
        # The source has failed as a migration began. blockd would take the restarted VM for that
        # migration's target, which may not replace its source.
        cancel_permit($volume, $shown->{migration}) if users($volid, PVE::INotify::nodename());
    }
    return;
}

# Withdraws the permission that acquire() obtained, if an incoming VM failed to start or is stopped.
sub release($volid, $volume) {
    # "qm stop --migratedfrom" does not set the variable, and the source has already unlocked the VM.
    return if !$ENV{PVE_MIGRATED_FROM} && !grep { !$_->{is_local} } users($volid);
    # The source of a successful migration gets here too, and must not fail. A permission expires anyway.
    eval {
        my $permit = (inspect($volume))[0]->{migration};
        cancel_permit($volume, $permit) if $permit && !$permit->{force};
        1;
    } or warn $@;
    return;
}

1;
