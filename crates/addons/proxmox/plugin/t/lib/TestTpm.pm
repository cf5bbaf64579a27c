package TestTpm;

# A real swtpm, with the requests that QEMU and a guest send to it. The guest keeps one number in the
# TPM's non-volatile memory. The formats are those of swtpm_ioctls(3) and of part 3 of TPM 2.0.

use v5.36;

use File::Temp qw(tempdir);
use IO::Socket::UNIX;
use POSIX ();

use TestCluster ();

use constant { CMD_INIT => 2, CMD_SHUTDOWN => 3, CMD_GET_STATEBLOB => 12, CMD_SET_STATEBLOB => 13 };
use constant { PERMANENT => 1, VOLATILE => 2, DELETE_VOLATILE => 1 };
use constant { TPM_STARTUP => 0x144, TPM_SHUTDOWN => 0x145 };
use constant { NV_DEFINE => 0x12a, NV_WRITE => 0x137, NV_READ => 0x14e };
use constant { OWNER => 0x40000001, INDEX => 0x1000001, SHA256 => 11, OWNER_ACCESS => 0x20002 };

my $EMPTY_PASSWORD = pack('N/a', pack('NnCn', 0x40000009, 0, 0, 0));

my sub receive($socket, $length) {
    (read($socket, my $bytes, $length) // -1) == $length or die "swtpm has exited\n";
    return $bytes;
}

my sub control($self, $code, $body) {
    syswrite($self->{ctrl}, pack('N', $code) . $body);
    my $result = unpack('N', receive($self->{ctrl}, 4));
    die "swtpm has answered request $code with $result\n" if $result;
    return;
}

my sub command($self, $code, $body, @handles) {
    $body = pack('N*', @handles) . $EMPTY_PASSWORD . $body if @handles;
    my $header = pack('nNN', @handles ? 0x8002 : 0x8001, 10 + length($body), $code);
    syswrite($self->{server}, $header . $body);
    my (undef, $length, $result) = unpack('nNN', receive($self->{server}, 10));
    die sprintf("the TPM has answered command %#x with %#x\n", $code, $result) if $result;
    return receive($self->{server}, $length - 10);
}

# Starts swtpm, which is killed when the object is destroyed. boot() or load() must follow.
sub start($class, $device) {
    my $dir = tempdir('XXXX', DIR => $TestCluster::WORK_DIR);
    my $pid = fork() // die "cannot fork: $!\n";
    if (!$pid) {
        open(STDOUT, '>&', \*STDERR);
        my @sockets = map { ("--$_", "type=unixio,path=$dir/$_") } qw(ctrl server);
        exec(qw(swtpm socket --tpm2 --tpmstate), "backend-uri=file://$device", @sockets)
            or POSIX::_exit(127);
    }
    my $self = bless({ pid => $pid }, $class);
    for my $name (qw(ctrl server)) {
        my $connect = sub { $self->{$name} = IO::Socket::UNIX->new("$dir/$name") };
        TestCluster::wait_until('swtpm listens', $connect);
    }
    return $self;
}

sub boot($self) {
    control($self, CMD_INIT, pack('N', 0));
    command($self, TPM_STARTUP, pack('n', 0));
    return $self;
}

# Allocates the number in a new TPM.
sub provision($self) {
    my $public = pack('NnNnn', INDEX, SHA256, OWNER_ACCESS, 0, 4);
    command($self, NV_DEFINE, pack('n n/a', 0, $public), OWNER);
    return $self;
}

sub set($self, $number) {
    command($self, NV_WRITE, pack('nNn', 4, $number, 0), OWNER, INDEX);
    return;
}

sub get($self) {
    return scalar(unpack('x6 N', command($self, NV_READ, pack('nn', 4, 0), OWNER, INDEX)));
}

# Returns the state that the source of a migration sends.
sub save($self) {
    return map {
        control($self, CMD_GET_STATEBLOB, pack('NNN', 0, $_, 0));
        my ($flags, undef, $length) = unpack('NNN', receive($self->{ctrl}, 12));
        pack('NN N/a', $flags, $_, receive($self->{ctrl}, $length));
    } PERMANENT, VOLATILE;
}

sub load($self, @state) {
    control($self, CMD_SET_STATEBLOB, $_) for @state;
    control($self, CMD_INIT, pack('N', DELETE_VOLATILE));
    return;
}

# From version 0.8 on, swtpm sends the first command by itself when QEMU exits.
sub stop($self) {
    command($self, TPM_SHUTDOWN, pack('n', 1));
    control($self, CMD_SHUTDOWN, '');
    waitpid(delete($self->{pid}), 0);
    return;
}

sub DESTROY($self) {
    local ($?, $!);
    waitpid($self->{pid}, 0) if $self->{pid} && kill('KILL', $self->{pid});
    return;
}

1;
