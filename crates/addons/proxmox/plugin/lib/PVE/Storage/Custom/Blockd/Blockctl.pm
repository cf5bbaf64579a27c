package PVE::Storage::Custom::Blockd::Blockctl;

# Runs blockctl, and turns its JSON into Perl data and its errors into exceptions.

use v5.36;

use Exporter qw(import);
use IO::Select;
use IPC::Open3 qw(open3);
use Symbol qw(gensym);
use Time::HiRes qw(clock_gettime CLOCK_MONOTONIC);

our @EXPORT_OK = qw(blockctl is_outage local_node now run_program);

# The tests change these to address one node of a development cluster.
our @COMMAND = ('/usr/bin/blockctl');
our @NODE_OPTIONS = ();

# Proxmox VE has JSON::XS, which is needed to list thousands of volumes quickly. The tests
# add a filter to this decoder.
our $JSON = eval { require JSON::XS; JSON::XS->new } // do { require JSON::PP; JSON::PP->new };

# Returns the time in seconds on a clock that never jumps.
sub now() {
    return clock_gettime(CLOCK_MONOTONIC);
}

# pvedaemon and vzdump run in taint mode. No shell sees the arguments, and blockctl is trusted.
my sub untaint($text) {
    return ($text =~ /\A(.*)\z/s)[0];
}

# Reads the handles to their ends and returns their contents. This does not use alarm(), because
# the caller may have set one.
my sub read_all($timeout, @handles) {
    my $deadline = $timeout && now() + $timeout;
    my %content = map { $_ => '' } @handles;
    my $select = IO::Select->new(@handles);
    while ($select->count) {
        my $left = $deadline ? $deadline - now() : undef;
        die "the cluster did not respond within $timeout s; check 'blockctl status'\n"
            if $deadline && $left <= 0;
        for my $handle ($select->can_read($left)) {
            my $count = sysread($handle, $content{$handle}, 65536, length($content{$handle}));
            $select->remove($handle) if !$count && (defined($count) || !$!{EINTR});
        }
    }
    return map { untaint($content{$_}) } @handles;
}

# Returns the wait status, the standard error and the standard output.
my sub execute($command, $options) {
    my $stdin = $options->{stdin} ? '<&' . fileno($options->{stdin}) : gensym();
    my $stdout = $options->{stdout} ? '>&' . fileno($options->{stdout}) : gensym();
    my $stderr = gensym();
    my $pid = open3($stdin, $stdout, $stderr, map { untaint($_) } @$command);
    close($stdin) if ref($stdin);

    my @output = eval { read_all($options->{timeout}, grep { ref } $stderr, $stdout) };
    my $error = $@;
    # After SIGTERM, blockctl cleans up, for example after a partial import. A deadline cannot wait.
    kill($options->{timeout} ? 'KILL' : 'TERM', $pid) if $error;
    waitpid($pid, 0);
    die $error if $error;
    return ($?, @output);
}

# Runs another program for at most $timeout seconds, and returns the same as execute().
sub run_program($command, $timeout) {
    return execute($command, { timeout => $timeout });
}

# Returns whether an error of this module means that metad or blockd is unreachable or timed out.
sub is_outage($error) {
    return scalar($error =~ /\[E(?:1900|1901|1908|1909|1984|2105)\]$|did not respond within/);
}

# The error is the last line. Progress reports may precede it.
my sub parse_error($status, $stderr) {
    my $last_line = (split(/\n/, $stderr))[-1] // '';
    my $error = eval { $JSON->decode($last_line) };
    return $error if ref($error) eq 'HASH' && $error->{code};
    my $end = $status & 127 ? 'signal ' . ($status & 127) : 'exit code ' . ($status >> 8);
    return { code => $end, exit_code => 1, message => "blockctl failed: $last_line" };
}

# Runs blockctl with the arguments in $args, and returns its decoded output. If it fails, this dies
# with one line that begins with "cannot $action". The options are:
#
#   local          the command talks to this host's blockd instead of the cluster
#   tolerate       error codes for which to return undef instead of dying
#   missing_ok     return undef if the object does not exist
#   is_check       return the output of a check also if its result is negative
#   timeout        seconds after which to give up; blockctl has longer timeouts of its own
#   stdin, stdout  file handles for a volume's data
sub blockctl($action, $args, %options) {
    my @command = (@COMMAND, qw(--format json --yes), @$args, $options{local} ? @NODE_OPTIONS : ());
    my ($status, $stderr, $stdout) = eval { execute(\@command, \%options) };
    die "blockd: cannot $action: $@" if !defined($status);
    return $options{stdout} ? {} : $JSON->decode($stdout) if $status == 0;
    return $JSON->decode($stdout) if $options{is_check} && $status == 1 << 8 && length($stdout);

    my $error = parse_error($status, $stderr);
    return undef if grep { $_ eq $error->{code} } ($options{tolerate} // [])->@*;
    return undef if $options{missing_ok} && $error->{exit_code} == 3;
    my $cause = $error->{cause} ? " ($error->{cause})" : '';
    my $remedy = $error->{remedy} ? "; fix: $error->{remedy}" : '';
    my $message = $error->{message} eq "cannot $action" ? '' : ": $error->{message}";
    die "blockd: cannot $action$message$cause$remedy [$error->{code}]\n";
}

# Returns this host's node name, which need not be its name in Proxmox VE, and the set of volumes
# that its clients have open.
sub local_node() {
    my $status = blockctl('query the local host', [qw(host show --local)], local => 1);
    my @open = grep { $_->{clients} } $status->{exports}->@*;
    return { name => $status->{name}, open => { map { $_->{volume} => 1 } @open } };
}

1;
