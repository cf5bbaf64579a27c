package PVE::Storage::Plugin;

use v5.36;

our @SHARED_STORAGE;

# A stream in the format raw+size begins with the size in bytes.
sub write_common_header($fh, $size) {
    return syswrite($fh, pack('Q<', $size));
}

sub read_common_header($fh) {
    sysread($fh, my $header, 8) == 8 or die "the stream has no header\n";
    return unpack('Q<', $header);
}

1;
