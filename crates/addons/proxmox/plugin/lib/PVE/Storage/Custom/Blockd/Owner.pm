package PVE::Storage::Custom::Blockd::Owner;

# Keeps Proxmox VE clusters that share a blockd cluster away from each other's volumes.
#
# The label pve.owner is set when a volume is created. A volume without it, such as one from
# blockctl, is claimed once a guest of this cluster has it as a disk. The plugin never replaces the
# label of another cluster.
#
# A volume that a role below administrator has created is never claimed, because that role could
# then read or change a guest's disk. An administrator hands it over by setting the label.

use v5.36;

use Digest::SHA qw(sha256_hex);

use PVE::INotify;

use PVE::Storage::Custom::Blockd::Blockctl qw(blockctl);
use PVE::Storage::Custom::Blockd::Guests;

our $PVE_DIR = '/etc/pve';

# Returns the contents of a file, or undef if it does not exist.
sub read_file($file) {
    open(my $handle, '<', $file) or return $!{ENOENT} ? undef : die "cannot read $file: $!\n";
    local $/;
    return scalar(<$handle>) // die "cannot read $file: $!\n";
}

# Returns the identity of this Proxmox VE cluster. It is derived from the certificate authority, so
# that all nodes agree without a lock, and stored, so that it outlasts a new certificate.
sub identity() {
    my $file = "$PVE_DIR/blockd-owner";
    if (defined(my $stored = read_file($file))) {
        return $1 if $stored =~ /\A([A-Za-z0-9_.-]{1,64})\s*\z/;
        die "blockd: $file does not contain an identity; fix: write the value of pve.owner from"
            . " 'blockctl volume list --labels' into it\n";
    }
    my $authority = read_file("$PVE_DIR/pve-root-ca.pem")
        or die "blockd: cannot identify this Proxmox VE cluster: $PVE_DIR/pve-root-ca.pem is"
        . " missing; fix: check 'systemctl status pve-cluster'\n";
    my ($identity) = sha256_hex($authority) =~ /\A(.{16})/;

    # Without a quorum the directory is read-only, and a later call stores the file.
    my ($temporary) = join('.', $file, PVE::INotify::nodename(), $$) =~ /\A(.*)\z/s;
    if (open(my $handle, '>', $temporary)) {
        my $is_written = print($handle "$identity\n") && close($handle);
        unlink($temporary) if !($is_written && rename($temporary, $file));
    }
    return $identity;
}

# Returns whether a volume, as blockctl describes it, belongs to a lower role or to another cluster
# than $identity.
sub is_foreign($shown, $identity) {
    return 1 if defined($shown->{created_by});
    return ($shown->{labels}->{'pve.owner'} // $identity) ne $identity;
}

# Returns the volume's description, or dies if this cluster may not use the volume. The options are:
#
#   missing_ok    return undef if the volume does not exist
#   unclaimed_ok  accept a volume that has no owner and is not a disk of any guest here
sub check($volid, $volume, %options) {
    my @show = (qw(volume show), $volume, '--chunks=0');
    my $shown = blockctl("use volume $volume", \@show, missing_ok => $options{missing_ok})
        or return undef;
    die "blockd: volume $volume was created by $shown->{created_by}, who is not an administrator of"
        . " the cluster; fix: if you trust its contents and its grants, run"
        . " 'blockctl volume label $volume pve.owner=" . identity() . "'\n"
        if defined($shown->{created_by});
    my $owner = $shown->{labels}->{'pve.owner'};
    my $may_claim = !defined($owner)
        && grep { $_->{volids}->{$volid} } PVE::Storage::Custom::Blockd::Guests::list();
    return $shown if !defined($owner) && !$may_claim && $options{unclaimed_ok};
    my $identity = identity();
    die "blockd: volume $volume belongs to another Proxmox VE cluster ($owner); fix: give each"
        . " cluster a storage with its own --blockd-prefix, or, if that cluster no longer exists,"
        . " run 'blockctl volume label --selector pve.owner=$owner pve.owner=$identity'\n"
        if is_foreign($shown, $identity);
    return $shown if defined($owner);

    if ($may_claim) {
        blockctl("claim volume $volume", [qw(volume label), $volume, "pve.owner=$identity"]);
    } else {
        die "blockd: volume $volume has no owner, and no guest of this Proxmox VE cluster uses it;"
            . " fix: if no other cluster uses it either, run"
            . " 'blockctl volume label $volume pve.owner=$identity'\n";
    }
    return $shown;
}

1;
