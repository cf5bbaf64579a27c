# Runs the program $1 for the disk $2, with files as volumes. $3 is `running`, `old-qemu`, `stopped` or `container`.
# The shell command $4 can damage the file `copy`, or create the files that make a stand-in fail.
# Prints the calls to QEMU and blockctl, the note, and the messages.
set -eu
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"
mkdir -p PVE/CLI
printf %s "$1" > move.pl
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
my $status = 'ready';
sub record($line) { system("echo $line >> calls") }
sub PVE::QMPClient::cmd($, $, $command) {
    my $name = $command->{execute};
    return { qemu => { major => 8, minor => $ENV{STATE} eq 'old-qemu' ? 1 : 2 } } if $name eq 'query-version';
    return { status => 'running' } if $name eq 'query-status';
    my %job = (device => 'job', status => $status, offset => 1, len => -e 'backlog' ? 2 : 1, 'actively-synced' => 1);
    return [\%job] if $name eq 'query-block-jobs';
    rename('burst', 'backlog') if $name eq 'stop';
    unlink('backlog') if $name eq 'cont';
    $status = 'concluded' if $name eq 'block-job-complete';
    system('echo written by the guest > copy') if $name eq 'cont' && $status eq 'concluded';
    record($name);
}
sub PVE::QemuServer::Monitor::mon_cmd($id, $name, %arguments) {
    PVE::QMPClient->cmd($id, { execute => $name, arguments => \%arguments });
}
sub PVE::QemuServer::check_running($) { $ENV{STATE} ne 'stopped' && $ENV{QEMU} }
sub PVE::QemuConfig::set_lock($, $, $lock) { record("lock $lock") }
sub PVE::QemuConfig::remove_lock(@) { record('unlock') }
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
        PVE::QemuServer::Monitor::mon_cmd(100, 'block-job-complete', device => 'job') if $ENV{STATE} eq 'running';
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
# A run resumes an unfinished comparison.
for _ in 1 2; do grep -q ^comparison= move || perl move.pl . compare 9>> lock 2>> messages; done
cat calls move messages
