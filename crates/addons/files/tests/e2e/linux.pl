# Boots libguestfs's appliance as an ordinary Linux guest, and runs shell scripts in it.
#
# Usage: linux.pl NBD_SOCKET DISK...
#
# A disk is the absolute path of a raw image, or the name of a volume. Scripts find the disks in $DISK0, $DISK1 and so
# on. Each script on the standard input ends with a NUL byte, and so does its output. A failed script ends the guest.
use strict;
use warnings;
use Sys::Guestfs;

my ($socket, @disks) = @ARGV;
my $guest = Sys::Guestfs->new();
my $prelude = "set -e\n";
for my $index (0 .. $#disks) {
    # The kernel names the disks in no fixed order. A label can have only letters.
    my $label = chr(ord('a') + $index);
    my @remote = $disks[$index] =~ m{^/} ? () : (protocol => 'nbd', server => ["unix:$socket"]);
    $guest->add_drive($disks[$index], format => 'raw', label => $label, @remote);
    $prelude .= "DISK$index=\$(readlink -e /dev/disk/guestfs/$label)\n";
}
$guest->launch();

local $/ = "\0";
local $| = 1;
while (my $script = <STDIN>) {
    chomp $script;
    print $guest->debug('sh', [$prelude . $script]), "\0";
}
