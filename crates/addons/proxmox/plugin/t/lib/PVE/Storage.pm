package PVE::Storage;

# A stand-in for the parts of Proxmox VE's module that the plugin uses, like the others below PVE/.

use v5.36;

our $API_VERSION = 15;
our %STORAGES;

sub APIVER() {
    return $API_VERSION;
}

sub config() {
    return { ids => \%STORAGES };
}

1;
