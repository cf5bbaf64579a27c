# Runs the program $1 for the disk $2, with files as volumes. $3 is `running`, `old-qemu`, `stopped` or `container`.
# The shell command $4 can damage the file `copy`, or create the files that make a stand-in fail.
# Prints the calls to QEMU and blockctl, the note, and the messages.
set -eu
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"
mkdir -p PVE/CLI
printf %s "$1" | sed "s,/run/,$dir/," > move.pl
head -c 2500000 /dev/zero | tr '\0' x > source
[ "$3" = container ] && tool=pct || tool=qm
printf '%s\n' tool=$tool guest=100 digest=0 "key=$2" source=old:source storage=new from=blockd: to=blockd: \
    bwlimit=900000 > move
ln -s /bin/true sync
ln -s /bin/true umount
ln -s qm.pm PVE/CLI/pct.pm
cat > mountpoint <<'END'
#!/bin/sh
[ -e "$2/file" ]
END
cat > rsync <<'END'
#!/bin/sh
[ ! -e kill-comparison ] || kill -9 $PPID
shift $(($# - 2))
[ ! -e "$1/file" ] || cmp -s "$1/file" "$2/file" || echo '>fc........ file'
END
cat > blockctl <<'END'
#!/bin/sh
echo "$*" >> calls
case $* in
*'volume list') echo '{"volumes": [{"name": "copy", "id": 7}]}' ;;
*'snapshot list'*) echo '{"snapshots": [{"snapshot": "blockd_adopt"}]}' ;;
'snapshot create'*) cp copy "$3" ;;
'volume export'*) cat "$3" && [ ! -e unreadable ] ;;
esac
END
chmod +x blockctl mountpoint rsync
cat > PVE/CLI/qm.pm <<'END'
use v5.36;
use POSIX ();
sub record($line) { system("echo $line >> calls") }
# The state of QEMU is in files, so that it outlives a killed move.
my %EFFECTS = (
    'blockdev-add' => 'touch node',
    'blockdev-del' => '[ ! -e job ] && rm node',
    'blockdev-mirror' => 'touch job',
    'block-job-cancel' => 'touch concluded',
    'block-job-complete' => 'touch concluded',
    'job-dismiss' => 'rm concluded job',
    stop => 'touch paused; [ ! -e burst ] || mv burst backlog',
    cont => 'rm -f paused backlog; [ ! -e concluded ] || echo written by the guest > copy',
);
sub PVE::QMPClient::cmd($, $, $command) {
    my $name = $command->{execute};
    return { qemu => { major => 8, minor => $ENV{STATE} eq 'old-qemu' ? 1 : 2 } } if $name eq 'query-version';
    return { status => -e 'paused' ? 'paused' : 'running' } if $name eq 'query-status';
    my %job = (device => 'job', offset => 1, len => -e 'backlog' ? 2 : 1, 'actively-synced' => 1);
    return [-e 'job' ? { %job, status => -e 'concluded' ? 'concluded' : 'ready' } : ()] if $name eq 'query-block-jobs';
    return [-e 'node' ? { 'node-name' => 'node' } : ()] if $name eq 'query-named-block-nodes';
    system($EFFECTS{$name} // 'true') == 0 or die "$name has failed\n";
    record($name);
    kill('KILL', -e 'with-parent' ? getppid() : (), $$) if unlink("kill-$name");
}
sub PVE::QemuServer::Monitor::mon_cmd($id, $name, %arguments) {
    PVE::QMPClient->cmd($id, { execute => $name, arguments => \%arguments });
}
sub PVE::QemuServer::check_running($) { $ENV{STATE} ne 'stopped' && $ENV{QEMU} }
sub PVE::QemuConfig::set_lock($, $, $lock) { symlink($lock, 'vm-lock') and record("lock $lock") }
sub PVE::QemuConfig::remove_lock(@) { unlink('vm-lock') and record('unlock') }
sub PVE::QemuConfig::load_config(@) { +{ lock => readlink('vm-lock') } }
sub PVE::QemuConfig::lock_config($, $, $code) { $code->() }
sub PVE::AbstractConfig::write_config(@) { record('configure') }
sub PVE::Storage::vdisk_alloc(@) { 'new:copy' }
sub PVE::Storage::vdisk_free(@) { record('trash') }
sub PVE::Storage::vdisk_create_base(@) { die "the VM is not a template\n" }
sub PVE::Storage::config() { {} }
sub PVE::Storage::path(@) { 'copy' }
sub PVE::LXC::mountpoint_mount($mount, $path, $) { -e 'unmounted' or link($mount->{volume} =~ s/.*://r, "$path/file") }
# Like the real function, this forks, returns undef for a killed child, and adds a flag in list context.
sub PVE::LXC::run_unshared($code) {
    if (!open(CHILD, '-|')) {
        syswrite(STDOUT, JSON::PP::encode_json([scalar(eval { $code->() }), $@]));
        POSIX::_exit(0);
    }
    my ($result, $error) = JSON::PP::decode_json(<CHILD> // '[]')->@*;
    die $error if $error;
    return wantarray ? ($result, 0) : $result;
}
@PVE::CLI::pct::ISA = 'PVE::CLI::qm';
sub PVE::CLI::qm::run_cli_handler($) {
    record("qm @ARGV");
    my $target = PVE::Storage::vdisk_alloc();
    return if eval {
        system("cp source copy; $ENV{DAMAGE}") == 0 or die "the copy has failed\n";
        if ($ENV{STATE} eq 'running') {
            PVE::QemuServer::Monitor::mon_cmd(100, 'blockdev-add', driver => 'nbd', 'node-name' => 'node');
            PVE::QemuServer::Monitor::mon_cmd(100, $_, device => 'job') for qw(blockdev-mirror block-job-complete);
        }
        PVE::AbstractConfig->write_config(100, { $ENV{KEY} => $target });
        1;
    };
    warn $@;
    PVE::Storage::vdisk_free({}, $target);
}
1;
END
export PATH="$dir:$PATH" QEMU=$$ KEY="$2" STATE="$3" DAMAGE="$4"
perl -I. move.pl . move 9>> lock 2> messages || true
echo next step >> calls
[ ! -e with-parent ] || perl -I. move.pl . abandon 9>> lock 2>> messages
# A run resumes an unfinished comparison.
for _ in 1 2; do grep -q ^comparison= move || perl -I. move.pl . compare 9>> lock 2>> messages; done
cat calls move messages
