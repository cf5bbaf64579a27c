# Recording and restoring the configurations of guests. These tests need no cluster.

use v5.36;

use Test::More;

use TestSite;

use PVE::Storage::Custom::Blockd::Restore;

$SIG{__WARN__} = sub($warning) { fail($warning) };

my ($VM, $COPY) = map { "nodes/pve1/qemu-server/$_.conf" } 100, 102;
my $CT = 'nodes/pve1/lxc/100.conf';
my $UUID = '11111111-2222-4333-8444-555555555555';
my $ROOTFS = "rootfs: fast:vm-100-disk-0,size=1G\n";
my $CONFIG = <<"END";
#the shop
agent: 1
efidisk0: fast:vm-100-disk-0,size=528K
ide2: fast:vm-100-cloudinit,media=cdrom
name: web
net0: virtio=BC:24:11:00:00:01,bridge=vmbr0
onboot: 1
scsi0: fast:vm-100-disk-1,size=1G
serial0: socket
smbios1: uuid=$UUID
tpmstate0: fast:vm-100-disk-2,size=4M,version=v2.0
END
put('blockd-owner', "site\n");

sub site($text, $file = $VM) {
    remove($VM, $COPY, $CT);
    put($file, $text);
    return PVE::Storage::Custom::Blockd::Records::site();
}

# Returns the work that restores a guest with this configuration after its deletion.
sub work_for($text, $file = $VM) {
    my $record = site($text, $file)->{records}->[0];
    remove($file);
    my $id = 0;
    my @disks = map { +{ %$_, volume_id => ++$id } } $record->{disks}->@*;
    my %lists = (guests => ['vm-100', 'vm-101'], current => [], allow => [], omit => [], is_own_record => 1);
    return { restore => 7, vmid => 100, record => $record, disks => \@disks, volumes => {}, %lists };
}

# Does what blockctl does for root, and returns the id.
sub consent($id) {
    put('priv/blockd-allowed-' . $id =~ s/:/-/r);
    return $id;
}

# Takes a step twice, as after a crash, and returns the first answer or the refusal.
sub step($name, $work) {
    return (map { eval { PVE::Storage::Custom::Blockd::Restore::step($name, $work) } // $@ } 1, 2)[0];
}

sub restore($work, %changes) {
    my $prepared = step(prepare => { %$work, %changes });
    return $prepared if !$prepared->{names};
    my $last = { %$work, %changes, $prepared->%{qw(vmid names)} };
    my $finished = step(finish => $last);
    ok(step(finish => $last)->{record}, 'a repeated step succeeds');
    return $finished;
}

subtest 'a record has all disks and no passing state' => sub {
    my $outside = "scsi1: local:100/vm-100-disk-0.raw\nscsi2: /dev/sdb,backup=0\n";
    my $site = site("$CONFIG${outside}lock: backup\nparent: s1\n\n[s1]\nname: old\n");
    my ($record) = $site->{records}->@*;
    is($record->{configuration}, "$CONFIG$outside");
    is_deeply([map { $_->{slot} } $record->{disks}->@*], [qw(efidisk0 scsi0 tpmstate0)]);
    is_deeply([$record->@{qw(outside uuid title)}], [['scsi1'], $UUID, 'web']);
    is_deeply($site->{agents}, [[100, 'vm-100-disk-1']]);
    is_deeply(site($CONFIG =~ s/agent: 1/agent: $_/r)->{agents}, [], $_) for '0', '1,freeze-fs=0';
    is_deeply(site("${CONFIG}lock: create\n")->{records}, []);
    put('no-quorum');
    is_deeply([site($CONFIG)->@{qw(records owner)}], [[], undef]);
    remove('no-quorum');
};

subtest 'a deleted guest returns as it was' => sub {
    put('firewall/100.fw', "[RULES]\n");
    my $work = work_for($CONFIG);
    remove('firewall/100.fw');
    is_deeply(restore($work)->{record}, $work->{record});
    is(get($VM), $CONFIG);
};

subtest 'a copy shares nothing with the original' => sub {
    my $work = work_for("${CONFIG}scsi1: local:100/vm-100-disk-0.raw\nscsi2: /dev/sdb\nvmgenid: $UUID\n");
    put($VM, $CONFIG);
    is(restore($work, copy => 1)->{kind}, 'reused');
    is(restore($work, copy => 1, vmid => undef)->{vmid}, 102, 'a deleted guest keeps its ID');
    unlike(get($COPY), qr/vm-100|sdb|$UUID|11:00:00:01|onboot|lock/);
    like(get($COPY), qr/vm-102-cloudinit.*virtio=.*scsi0: fast:vm-102-disk-1,size=1G/s);
    is(get($VM), $CONFIG);
};

subtest 'each setting that reaches the host needs a decision about its value' => sub {
    my @vm = ('args: -S', 'hookscript: local:snippets/x', 'hostpci0: 01:00', 'usb0: host=1-2');
    push @vm, 'serial1: /dev/ttyS0', 'scsi5: /dev/sda', 'ide0: cdrom,media=cdrom', 'virtiofs0: share';
    my @ct = ('mp0: /etc,mp=/mnt', 'lxc.cap.drop: ', 'dev0: /dev/kvm', 'features: nesting=1');
    my @cases = ((map { [$VM, $CONFIG, $_] } @vm), map { [$CT, "${ROOTFS}unprivileged: 1\n", $_] } @ct);
    for my $case (@cases) {
        my ($file, $base, $line) = @$case;
        my $work = work_for("$base$line\n", $file);
        my @ids = map { $_->{id} } restore($work)->{undecided}->@*;
        ok(@ids == 1 && !get($file), $line);
        restore($work, omit => \@ids);
        is(get($file), $base);
        remove($file);
        like(restore($work, allow => \@ids)->{undecided}->[0]->{reason}, qr/Only root/);
        consent(@ids);
        restore($work, allow => \@ids);
        like(get($file), qr/^\Q$line\E$/m);
        ok(restore(work_for("$base$line,ro=1\n", $file), allow => \@ids)->{undecided});
    }
    my $work = work_for($ROOTFS, $CT);
    restore($work, omit => [restore($work)->{undecided}->[0]->{id}]);
    is(get($CT), "${ROOTFS}unprivileged: 1\n", 'so does a privileged container');
    $work = work_for("${CONFIG}future: 1\n");
    is(restore($work, allow => [consent(restore($work)->{undecided}->[0]->{id})])->{kind}, 'refused');
};

subtest 'a hostile daemon cannot reach the host' => sub {
    my $line = "hookscript: local:snippets/own\n";
    my $work = work_for("$CONFIG$line");
    my $id = restore($work)->{undecided}->[0]->{id};
    utime(1, 1, "$ENV{BLOCKD_TEST_SITE}/priv/blockd-allowed-" . consent($id) =~ s/:/-/r);
    ok(restore($work, allow => [$id])->{undecided}, 'an old consent has expired');
    put($VM, "$CONFIG$line");
    ok(restore($work, allow => [$id])->{record}, 'a setting that the guest has needs none');
    like(step(prepare => { %$work, restore => '1/../../x' }), qr/no number/);

    my $devices = "${ROOTFS}unprivileged: 1\nlxc.cgroup2.devices.allow: c 10:200 rwm\n";
    $work = work_for($devices, $CT);
    $work->{current} = $work->{disks};
    put($CT, $devices);
    ok(restore($work, allow => [restore($work)->{undecided}->[0]->{id}])->{record}, 'nor does one of LXC');

    $work = work_for("${ROOTFS}unprivileged: 1\n", $CT);
    my $names = step(prepare => $work)->{names};
    my $record = { $work->{record}->%*, kind => 'vm', configuration => "cores: 1\n" };
    is(step(finish => { %$work, names => $names, record => $record })->{kind}, 'reused');
    remove($CT);
};

subtest 'other networks, firewall rules and onboot need a decision' => sub {
    my $work = { work_for($CONFIG)->%*, is_own_record => 0 };
    $work->{current} = $work->{disks};
    $work->{record}->{firewall} = "[OPTIONS]\nenable: 0\n";
    my $present = $CONFIG =~ s/vmbr0/dmz/r =~ s/onboot: 1\n//r;
    my $rules = "[OPTIONS]\nenable: 1\n";
    put($VM, $present);
    put('firewall/100.fw', $rules);
    is_deeply([map { $_->{name} } restore($work)->{undecided}->@*], [qw(net0 onboot firewall)]);

    my @all = qw(networks onboot firewall);
    restore($work, omit => \@all);
    is_deeply([get($VM), get('firewall/100.fw')], [$present, $rules]);
    restore($work, allow => \@all);
    is_deeply([get($VM), get('firewall/100.fw')], [$CONFIG, $work->{record}->{firewall}]);

    remove($VM, 'firewall/100.fw');
    restore($work, current => [], omit => \@all);
    like(get($VM), qr/^net0: .*link_down=1$/m, 'a guest from a repository starts disconnected');
    unlike(get($VM), qr/onboot/);
    remove('firewall/100.fw');
};

subtest 'a rehearsal of a standby is disconnected' => sub {
    restore(work_for($CONFIG), copy => 1, vmid => 102, is_standby => 1);
    like(get($COPY), qr/^net0: .*link_down=1$/m);
};

subtest 'a forged configuration reaches no other data' => sub {
    my $work = work_for($CONFIG);
    for my $line ("[PENDING]\nargs: secret", "tags: a\rargs: secret", 'name: secret', 'ostype: secret') {
        $work->{record}->{configuration} = "$CONFIG$line\n";
        like(restore($work)->{message}, qr/^the stored configuration (?!.*secret)/);
        is(get($VM), undef);
    }
    my $victim = 'fast:vm-999-disk-0';
    $work->{record}->{configuration} = "scsi0: file=$victim,format=qcow2\nide0: $victim,media=cdrom\n"
        . join('', map { "$_: $victim\n" } qw(scsi1 unused0 vmstate cdrom));
    restore($work);
    unlike(get($VM), qr/999|qcow2|lock/);
};

subtest 'a restore in place refuses a busy guest and another guest' => sub {
    my $work = work_for($CONFIG);
    my @busy = map { [$VM, "$CONFIG$_\n"] } 'lock: create', 'vmstate: fast:vm-100-state-s', 'template: 1';
    for my $case (@busy, ['100.running', 1], ['100.ha', 'started']) {
        put($VM, $CONFIG);
        put(@$case);
        my $before = get($VM);
        is(restore($work)->{kind}, 'in_use');
        step(abort => $work);
        is(get($VM), $before);
        remove($case->[0]);
    }
    put($VM, $CONFIG =~ s/uuid=1/uuid=2/r);
    is(restore($work, current => $work->{disks})->{kind}, 'reused');
    put($VM, "name: other\n");
    is(restore($work, current => $work->{disks})->{kind}, 'reused');
};

subtest 'a restore in place loses no disk' => sub {
    my $work = work_for($CONFIG);
    $work->{current} = [map { +{ %$_, slot => $_->{slot} =~ s/scsi/sata/r } } $work->{disks}->@*];
    push $work->{current}->@*, { slot => 'scsi0', volume => 'vm-100-disk-3', volume_id => 4 };
    my $outside = "virtio1: local:100/vm-100-disk-0.raw\n";
    my $snapshot = "\n[s1]\nname: old\n";
    for my $swapped (0, 1) {
        put($VM, ($CONFIG =~ s/scsi0/sata0/r) . "scsi0: fast:vm-100-disk-3\n$outside$snapshot");
        restore($work, swapped => $swapped);
        is(get($VM), "${CONFIG}unused0: fast:vm-100-disk-3\n$outside" . ($swapped ? '' : $snapshot));
    }
    like(get('priv/blockd-100-before-j7.conf'), qr/\[s1\]/);
};

subtest 'the snapshots of Proxmox VE return with their volumes' => sub {
    my $work = work_for($CONFIG);
    my $swap = sub($from, $to) {
        my @current = map { +{ %$_, volume_id => $_->{volume_id} + $from } } $work->{disks}->@*;
        my %volumes = map { $_->{volume} => $_->{volume_id} + $to } $work->{disks}->@*;
        restore($work, swapped => 1, current => \@current, volumes => \%volumes);
        return get($VM);
    };
    my $original = ($CONFIG =~ s/^scsi0/parent: s1\nscsi0/mr) . "\n[s1]\nname: old\n";
    put($VM, $original);
    is($swap->(0, 10), $CONFIG);
    is($swap->(10, 20), $CONFIG, 'other volumes lack them');
    is($swap->(20, 0), $original);
    put($VM, $CONFIG);
    $swap->(0, 10);
    is($swap->(10, 0), $CONFIG, 'a deleted snapshot stays deleted');
};

subtest 'a job removes only its own lock or stub' => sub {
    my $work = work_for($CONFIG);
    put($VM, $CONFIG);
    my $copy = { %$work, copy => 1, vmid => undef };
    my $lock_only = { %$work, record => undef, current => $work->{disks} };
    for my $case ([abort => $work, $VM], [abort => $copy, $COPY], [finish => $lock_only, $VM]) {
        my ($end, $own, $file) = @$case;
        step(prepare => $own);
        step(abort => { %$own, restore => 8 });
        like(get($file), qr/^lock: create/m);
        step($end => $own);
        is_deeply([get($VM), get($COPY)], [$CONFIG, undef]);
    }
};

done_testing();
