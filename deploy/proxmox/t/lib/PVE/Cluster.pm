package PVE::Cluster;

use v5.36;

our $IS_QUORATE = 1;

sub check_cfs_quorum($) {
    return $IS_QUORATE;
}

1;
