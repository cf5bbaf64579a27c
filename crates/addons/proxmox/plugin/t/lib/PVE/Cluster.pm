package PVE::Cluster;

use v5.36;

use PVE::INotify;

our $IS_QUORATE = 1;
my %broadcasts;

sub check_cfs_quorum($) {
    return $IS_QUORATE;
}

sub cfs_update() {
    return;
}

sub broadcast_node_kv($key, $data) {
    $broadcasts{$key}->{ PVE::INotify::nodename() } = $data;
    return;
}

sub get_node_kv($key) {
    return $broadcasts{$key} // {};
}

1;
