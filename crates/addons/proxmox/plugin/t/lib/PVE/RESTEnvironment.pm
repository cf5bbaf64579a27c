package PVE::RESTEnvironment;

use v5.36;

our $IS_WORKER = 1;

sub is_worker($class) {
    return $IS_WORKER;
}

1;
