package TestSite;

# Stand-ins for the modules of Proxmox VE that bin/guest uses. Their state is in files, so that
# several processes share it. The directory in BLOCKD_TEST_SITE plays /etc/pve, and also has these:
#
#   ID.running  exists while the guest runs
#   ID.agent    the requests to freeze and thaw that its agent has received
#   ID.silent   a pattern for the requests that the agent carries out, but does not answer
#   ID.ha       the guest's state in high availability
#   no-quorum   exists while the cluster has none

use v5.36;

use Exporter qw(import);
use File::Basename qw(dirname);
use File::Path qw(make_path);
use File::Temp qw(tempdir);

BEGIN {
    $INC{"PVE/$_.pm"} = __FILE__ for qw(
        Cluster DataCenterConfig HA/Config JSONSchema LXC LXC/Config QemuConfig QemuServer
        QemuServer/Helpers QemuServer/Monitor Tools
    );
}

use PVE::Storage;
use PVE::Storage::Custom::BlockdPlugin;
use PVE::Storage::Custom::Blockd::Freeze;

our @EXPORT = qw(get put remove);

my $DIR = $ENV{BLOCKD_TEST_SITE} //= tempdir(CLEANUP => 1);

$PVE::INotify::NODENAME = 'pve1';
%PVE::Storage::STORAGES = (fast => { type => 'blockd' }, local => { type => 'dir' });
$PVE::Storage::Custom::Blockd::Owner::PVE_DIR = $DIR;
$PVE::Storage::Custom::Blockd::Guests::NODES_DIR = "$DIR/nodes";
$PVE::Storage::Custom::Blockd::Freeze::NOTE_DIR = "$DIR/frozen";
$PVE::Storage::Custom::Blockd::Guests::LOCK_DIR = "$DIR/locks";
$PVE::Storage::Custom::Blockd::Freeze::LIMIT = $ENV{BLOCKD_TEST_FREEZE_LIMIT} // 600;

sub get($name) {
    return PVE::Storage::Custom::Blockd::Owner::read_file("$DIR/$name");
}

sub put($name, $text = '1') {
    make_path(dirname("$DIR/$name"));
    PVE::Tools::file_set_contents("$DIR/$name", $text);
    return PVE::Tools::file_set_contents("$DIR/.vmlist", rand());
}

sub remove(@names) {
    unlink(map { "$DIR/$_" } @names);
    return put('.vmlist');
}

sub PVE::Tools::file_set_contents($file, $text) {
    open(my $handle, '>', "$file.$$") or die "cannot write $file: $!\n";
    print $handle $text;
    return close($handle) && rename("$file.$$", $file);
}

sub PVE::Tools::random_ether_addr($) {
    return join(':', '02', map { sprintf('%02X', rand(256)) } 1 .. 5);
}

sub PVE::Cluster::cfs_update($) { }
sub PVE::Cluster::cfs_read_file($) { {} }
sub PVE::Cluster::check_cfs_quorum($quiet) { !get('no-quorum') || ($quiet ? 0 : die "no quorum\n") }
sub PVE::Cluster::check_vmid_unused($vmid) { die "$_ exists\n" for glob("$DIR/nodes/*/*/$vmid.conf") }
sub PVE::HA::Config::vm_is_ha_managed($vmid, $state = '.') { (get("$vmid.ha") // '') =~ $state }
sub PVE::LXC::check_running($vmid) { get("$vmid.running") }
sub PVE::QemuServer::Helpers::vm_running_locally($vmid) { get("$vmid.running") }
sub PVE::QemuServer::generate_uuid() { sprintf('%08x-0000-4000-8000-000000000000', rand(2**32)) }

sub PVE::QemuServer::Monitor::mon_cmd($vmid, $command, %) {
    my $verb = $command =~ s/^guest-fsfreeze-//r;
    my $log = get("$vmid.agent") // '';
    my $was_frozen = $log =~ /freeze \z/ ? 1 : 0;
    PVE::Tools::file_set_contents("$DIR/$vmid.agent", "$log$verb ") if $verb ne 'status';
    die "got timeout\n" if $verb =~ (get("$vmid.silent") // 'none');
    return { status => $was_frozen ? 'frozen' : 'thawed', freeze => 1, thaw => $was_frozen }->{$verb};
}

my sub parse($text) {
    my $section = my $config = { snapshots => {} };
    for (grep { length } split(/\n/, $text)) {
        if (/^\[(.*)\]/) {
            $section = $config->{snapshots}->{$1} = {};
        } elsif (/^#(.*)/) {
            $section->{description} .= "$1\n";
        } else {
            /^(?!future)(\S+): (.*)/ or die "unable to parse $_\n";
            $section->{$1} = $2;
        }
    }
    return $config;
}

my sub print_section($section) {
    my @keys = grep { !/^(?:description|snapshots)\z/ } sort keys %$section;
    my @notes = map { "#$_\n" } split(/\n/, $section->{description} // '');
    return join('', @notes, map { "$_: $section->{$_}\n" } @keys);
}

sub PVE::QemuServer::parse_vm_config($, $text, $) { parse($text) }
sub PVE::LXC::Config::parse_pct_config($, $text, $) { parse($text) }
sub PVE::QemuServer::json_config_properties($) { +{ ostype => { pattern => 'l26' } } }
sub PVE::LXC::Config::json_config_properties($, $) { +{ ostype => { pattern => 'debian' } } }

sub PVE::JSONSchema::validate($values, $schema) {
    $values->{$_} =~ /^$schema->{properties}->{$_}->{pattern}\z/ or die "invalid $_\n" for keys %$values;
    return 1;
}

@PVE::QemuConfig::ISA = @PVE::LXC::Config::ISA = ('TestSite::Config');

my sub file($class, $vmid) {
    return 'nodes/pve1/' . ($class eq 'PVE::QemuConfig' ? 'qemu-server' : 'lxc') . "/$vmid.conf";
}

sub TestSite::Config::lock_config($, $, $code) { scalar($code->()) }
sub TestSite::Config::load_config($class, $vmid) { parse(get(file($class, $vmid))) }
sub TestSite::Config::destroy_config($class, $vmid) { remove(file($class, $vmid)) }

sub TestSite::Config::write_config($class, $vmid, $config) {
    my $snapshots = $config->{snapshots} // {};
    my @sections = map { "\n[$_]\n" . print_section($snapshots->{$_}) } sort keys %$snapshots;
    return put(file($class, $vmid), join('', print_section($config), @sections));
}

1;
