package TestCluster;

# Connects the plugin to a development cluster with three nodes. Node nN of the cluster plays the
# Proxmox VE node pveN. README.md explains how to run the tests.

use v5.36;

use Exporter qw(import);
use File::Path qw(make_path);
use File::Temp qw(tempdir);
use Hash::Util qw(lock_ref_keys unlock_ref_keys);
use JSON::PP ();
use POSIX ();
use Time::HiRes qw(sleep);

use PVE::RESTEnvironment;
use PVE::Storage;
use PVE::Storage::Custom::BlockdPlugin;

our @EXPORT = qw(
    $PLUGIN $SCFG $STORE $WORK_DIR MIB
    activate alloc configure_guest ctl deactivate error_of free holder io on_node path run
    in_pve_cluster map_volume start_task task_succeeds unmap_all volume_names wait_until
);

use constant MIB => 1 << 20;

our ($PLUGIN, $STORE, $SCFG) = ('PVE::Storage::Custom::BlockdPlugin', 'fast', { type => 'blockd' });

my sub setting($name) {
    return (($ENV{$name} // die "$name is not set\n") =~ /\A(.*)\z/s)[0];
}

# The tests run in taint mode, like pvedaemon.
$ENV{PATH} = setting('PATH');
delete @ENV{qw(IFS CDPATH ENV BASH_ENV PVE_MIGRATED_FROM)};
# Let END blocks and destructors stop what a test has started.
@SIG{qw(INT TERM)} = (sub(@) { exit(1) }) x 2;

my $CLUSTER_DIR = setting('BLOCKD_TEST_CLUSTER');
our $WORK_DIR = tempdir('pve-XXXX', DIR => $CLUSTER_DIR, CLEANUP => 1);

@PVE::Storage::Custom::Blockd::Blockctl::COMMAND =
    (setting('BLOCKD_TEST_BLOCKCTL'), '--dir', $CLUSTER_DIR);
$PVE::Storage::Custom::Blockd::LastStatus::DIR = $WORK_DIR;
$PVE::Storage::Custom::Blockd::Guests::NODES_DIR = "$WORK_DIR/nodes";
$PVE::Storage::Custom::Blockd::Guests::LOCK_DIR = "$WORK_DIR/locks";
make_path(map { "$WORK_DIR/nodes/pve$_/qemu-server" } 1 .. 3);
$PVE::Storage::Custom::Blockd::Access::SOURCE_TIMEOUT = 60;
$PVE::Storage::Custom::Blockd::State::SHARED_DIR = "$WORK_DIR/shared";
$PVE::Storage::Custom::Blockd::Wait::BOOT_TIMEOUT = 0;

# blockctl prints every field of a message, so reading any other key is a mistake. Perl would return
# undef for it, which the plugin could take for "not attached". A locked hash dies instead.
$PVE::Storage::Custom::Blockd::Blockctl::JSON->filter_json_object(sub($object) {
    # The keys of labels are data.
    unlock_ref_keys($object->{labels}) if ref($object->{labels}) eq 'HASH';
    return lock_ref_keys($object);
});

# The plugin catches many errors and continues, which must not hide this one.
$SIG{__DIE__} = sub($error) {
    return if $error !~ /^Attempt to access disallowed key/;
    require Test::More;
    Test::More::fail("the plugin reads only keys that blockctl prints: $error");
};

# Makes the plugin run on node 1, 2 or 3 from now on.
sub on_node($number) {
    $PVE::INotify::NODENAME = "pve$number";
    @PVE::Storage::Custom::Blockd::Blockctl::NODE_OPTIONS = ("--host=n$number");
    $PVE::Storage::Custom::Blockd::Qemu::NBD_SOCKET = "$CLUSTER_DIR/n$number/nbd.sock";
    $PVE::Storage::Custom::Blockd::Device::LINK_DIR = "$WORK_DIR/dev$number";
    $PVE::Storage::Custom::Blockd::State::LOCAL_DIR = "$WORK_DIR/state$number";
    $ENV{BLOCKD_LINK_DIR} = "$WORK_DIR/dev$number";
    return;
}

on_node(1);

# Makes the plugin run in the Proxmox VE cluster with this name, and returns its identity.
sub in_pve_cluster($name) {
    make_path(my $dir = $PVE::Storage::Custom::Blockd::Owner::PVE_DIR = "$WORK_DIR/$name");
    open(my $file, '>', "$dir/pve-root-ca.pem") or die "cannot write to $dir: $!\n";
    print $file "the certificate of $name\n";
    close($file);
    return PVE::Storage::Custom::Blockd::Owner::identity();
}

in_pve_cluster('main');

# Runs blockctl with arguments that are separated by spaces.
sub ctl($args, %options) {
    # Unlike the plugin, a test may check that a key is absent.
    local $PVE::Storage::Custom::Blockd::Blockctl::JSON = JSON::PP->new;
    return PVE::Storage::Custom::Blockd::Blockctl::blockctl($args, [split(' ', $args)], %options);
}

# Runs a program, and returns its output if it succeeds.
sub run(@command) {
    open(my $pipe, '-|', 'sh', '-c', '"$@" 2>&1', 'sh', @command) or die "cannot run sh: $!\n";
    my $output = do { local $/; <$pipe> };
    return close($pipe) ? $output || 'no output' : undef;
}

# Returns whether qemu-io succeeds with requests such as "read -P 7 0 4k", which verifies a pattern.
sub io($path, @requests) {
    my @read_only = (grep { /^write/ } @requests) ? () : '-r';
    return !!run(qw(qemu-io -f raw), @read_only, (map { ('-c', $_) } @requests), $path);
}

sub wait_until($description, $condition) {
    my $deadline = time() + 60;
    until ($condition->()) {
        die "timed out waiting until $description\n" if time() > $deadline;
        sleep(0.02);
    }
    return;
}

# Returns the error with which the code dies. The plugin does not wait for that error to pass.
sub error_of : prototype(&) ($code) {
    local $PVE::Storage::Custom::Blockd::Access::SOURCE_TIMEOUT = 0;
    local $PVE::Storage::Custom::Blockd::Wait::TIMEOUT = 0;
    return eval { $code->(); 1 } ? 'no error' : $@;
}

# Runs the code in a process of its own, like a task, and returns a handle that reads its log.
sub start_task($code) {
    my $pid = open(my $log, '-|') // die "cannot fork: $!\n";
    return $log if $pid;
    open(STDERR, '>&', \*STDOUT) or POSIX::_exit(1);
    STDERR->autoflush(1);
    my $succeeded = eval { $code->(); 1 } or print STDERR $@;
    POSIX::_exit($succeeded ? 0 : 1);
}

# Waits for the end of a task, and returns whether it succeeded.
sub task_succeeds($log) {
    print map { "# $_" } <$log>;
    return close($log);
}

# Writes a guest's configuration, and removes it from other nodes.
sub configure_guest($node, $vmid, $text, $type = 'qemu-server') {
    unlink(map { "$WORK_DIR/nodes/pve$_/$type/$vmid.conf" } 1 .. 3);
    make_path(my $dir = "$WORK_DIR/nodes/pve$node/$type");
    open(my $file, '>', "$dir/$vmid.conf") or die "cannot write to $dir: $!\n";
    print $file $text;
    return close($file);
}

# Returns the node on which a guest has the volume attached, or an empty string.
sub holder($volume) {
    my $session = ctl("volume show $volume --chunks=0")->{session};
    return $session && $session->{kind} eq 'guest' ? $session->{node} : '';
}

sub volume_names($options = '') {
    return map { $_->{name} } ctl("volume list $options")->{volumes}->@*;
}

sub alloc($vmid, $volname = undef, $kib = 4096) {
    return $PLUGIN->alloc_image($STORE, $SCFG, $vmid, 'raw', $volname, $kib);
}

sub free($volname) {
    return $PLUGIN->free_image($STORE, $SCFG, $volname, 0, 'raw');
}

sub path($volname, $snapname = undef) {
    return scalar($PLUGIN->path($SCFG, $volname, $STORE, $snapname));
}

sub activate($volname, $snapname = undef) {
    return $PLUGIN->activate_volume($STORE, $SCFG, $volname, $snapname, {}, undef);
}

sub deactivate($volname, $snapname = undef) {
    return $PLUGIN->deactivate_volume($STORE, $SCFG, $volname, $snapname, {});
}

sub map_volume($volname, $snapname = undef) {
    activate($volname, $snapname);
    return $PLUGIN->map_volume($STORE, $SCFG, $volname, $snapname);
}

sub unmap_all() {
    # In an END block, this variable is the test's exit code.
    local $?;
    for my $node (1 .. 3) {
        on_node($node);
        ctl("volume detach --device $_->{name} --disconnect", local => 1)
            for PVE::Storage::Custom::Blockd::Device::list();
    }
    return;
}

1;
