package PVE::Storage::Custom::Blockd::LastStatus;

# Keeps the last status of each storage, for the seconds in which metad elects a leader. It is in a
# file because pvesm and the workers of pvedaemon are too short-lived to have one of their own.

use v5.36;

use PVE::Storage::Custom::Blockd::Blockctl qw(now);

use constant MAX_AGE_SECONDS => 60;

# A reboot empties this directory, and also resets the clock of now().
our $DIR = '/run/blockd-pve';

my sub path($storeid) {
    my ($name) = $storeid =~ /\A([\w.-]+)\z/ or die "blockd: invalid storage ID '$storeid'\n";
    return "$DIR/$name.status";
}

# Stores the total, available and used bytes for a storage with these settings. A failure is
# ignored, because it must not make the storage inactive.
sub save($storeid, $settings, @bytes) {
    my $path = path($storeid);
    mkdir($DIR, 0755);
    open(my $file, '>', "$path.$$") or return;
    print $file int(now()), " @bytes $settings\n";
    unlink("$path.$$") if !(close($file) && rename("$path.$$", $path));
    return;
}

# Returns the stored bytes, or an empty list if they are too old or are for other settings.
sub load($storeid, $settings) {
    open(my $file, '<', path($storeid)) or return;
    my ($time, @bytes) = (<$file> // '') =~ /\A(\d+) (\d+) (\d+) (\d+) \Q$settings\E\n/ or return;
    return abs(now() - $time) <= MAX_AGE_SECONDS ? map { int($_) } @bytes : ();
}

1;
