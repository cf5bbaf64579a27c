package PVE::Storage::Custom::Blockd::State;

# The JSON files of the package's services.

use v5.36;

use File::Basename qw(dirname);
use IO::Handle;
use JSON::PP qw(decode_json encode_json);

use PVE::INotify;

our $LOCAL_DIR = '/var/lib/blockd-pve';

# All nodes see this directory. It is read-only while Proxmox VE has no quorum.
our $SHARED_DIR = '/etc/pve/blockd';

# Returns the data in the file, or undef if it does not exist.
sub load($file) {
    open(my $handle, '<', $file) or return $!{ENOENT} ? undef : die "cannot read $file: $!\n";
    local $/;
    return eval { decode_json(<$handle> // '') } // die "$file is damaged; fix: delete it\n";
}

# Replaces the file atomically.
sub save($file, $data) {
    my $dir = dirname($file);
    # Files below the mount point would keep the cluster file system from starting.
    die "cannot write $file: /etc/pve is not mounted\n"
        if $dir =~ m{^/etc/pve/} && !-l '/etc/pve/local';
    mkdir($dir);
    my $temporary = "$file." . PVE::INotify::nodename() . '.tmp';
    open(my $handle, '>', $temporary) or die "cannot write $file: $!\n";
    my $is_written = $handle->printflush(encode_json($data)) && $handle->sync() && close($handle);
    die "cannot write $file: $!\n" if !$is_written || !rename($temporary, $file);
    return;
}

1;
