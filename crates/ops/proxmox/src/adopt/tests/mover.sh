# Runs the program $1 for the disk $2, with files as volumes. $3 is `running` or `stopped`, and the shell command $4 can
# damage the file `copy`. Prints the calls to QEMU and blockctl, the note, and the messages.
set -eu
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"
mkdir -p PVE/CLI
printf %s "$1" > move.pl
head -c 2500000 /dev/zero | tr '\0' x > source
printf '%s\n' tool=qm guest=100 digest=0 "key=$2" source=old:source storage=new from=blockd: to=blockd: \
    bwlimit=900000 > move
ln -s /bin/true sync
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
chmod +x blockctl
cat > PVE/CLI/qm.pm <<'END'
use v5.36;
my $status = 'ready';
sub record($line) { system("echo $line >> calls") }
sub PVE::QMPClient::cmd($, $, $command) {
    my $name = $command->{execute};
    return { status => 'running' } if $name eq 'query-status';
    return [{ device => 'job', status => $status, 'actively-synced' => 1 }] if $name =~ /^query/;
    $status = 'concluded' if $name eq 'block-job-complete';
    system('echo written by the guest > copy') if $name eq 'cont';
    record($name);
}
sub PVE::QemuServer::Monitor::mon_cmd($id, $name, %arguments) {
    PVE::QMPClient->cmd($id, { execute => $name, arguments => \%arguments });
}
sub PVE::QemuServer::check_running($) { $ENV{STATE} eq 'running' && $$ }
sub PVE::QemuConfig::set_lock($, $, $lock) { record("lock $lock") }
sub PVE::QemuConfig::remove_lock(@) { record('unlock') }
sub PVE::AbstractConfig::write_config(@) { record('configure') }
sub PVE::Storage::vdisk_alloc(@) { 'new:copy' }
sub PVE::Storage::vdisk_free(@) { record('trash') }
sub PVE::Storage::vdisk_create_base(@) { die "the VM is not a template\n" }
sub PVE::Storage::config() { {} }
sub PVE::Storage::path(@) { 'copy' }
sub PVE::CLI::qm::run_cli_handler($) {
    record("qm @ARGV");
    my $target = PVE::Storage::vdisk_alloc();
    return if eval {
        system("cp source copy; $ENV{DAMAGE}") == 0 or die "the copy has failed\n";
        PVE::QemuServer::Monitor::mon_cmd(100, 'block-job-complete', device => 'job') if $ENV{STATE} eq 'running';
        PVE::AbstractConfig->write_config(100, { $ARGV[3] => $target });
        1;
    };
    warn $@;
    PVE::Storage::vdisk_free({}, $target);
}
1;
END
export PATH="$dir:$PATH" STATE="$3" DAMAGE="$4"
perl -I. move.pl . move 9>> lock 2> messages || true
# A run resumes an unfinished comparison.
for _ in 1 2; do grep -q ^comparison= move || perl move.pl . compare 9>> lock 2>> messages; done
cat calls move messages
