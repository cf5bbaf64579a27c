package PVE::INotify;

use v5.36;

our $NODENAME;

sub nodename() {
    return $NODENAME;
}

1;
