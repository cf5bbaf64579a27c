#!/usr/bin/perl -T

use v5.36;

use Test::More;

use TestCluster;
use TestVm;

END {
    local $?;
    ctl('volume detach --device team/vm-702-disk-0 --disconnect', local => 1, missing_ok => 1) if $> == 0;
}

my sub volids() {
    return [map { $_->{volid} } $PLUGIN->list_images($STORE, $SCFG)->@*];
}

my sub class_and_copies($volname) {
    my $properties = ctl("volume show --properties team/$volname")->{properties};
    return join(' ', map { $properties->{$_}->{value} } qw(class copies));
}

my sub status() {
    # A busy machine must not fail this test.
    no warnings 'once';
    local $PVE::Storage::Custom::BlockdPlugin::STATUS_TIMEOUT = 60;
    return [$PLUGIN->status($STORE, $SCFG, {})];
}

alloc(700);
my ($outside, $identity) = (volids(), $PLUGIN->get_identity($SCFG, $STORE));
$SCFG->@{qw(blockd-project blockd-class)} = qw(team pair);

subtest 'the project and the class must exist' => sub {
    local $PVE::Storage::STORAGES{first} = { type => 'blockd' };
    like(error_of { $PLUGIN->on_add_hook($STORE, $SCFG) }, qr/use project team .*E1007/);
    ctl('project create team quota=20MiB');
    my $update = sub { $PLUGIN->on_update_hook($STORE, { 'blockd-class' => 'pair' }) };
    like(error_of { $update->() }, qr/use class pair .*E1007/);
    ctl('class create pair copies=2');
    is(error_of { $PLUGIN->on_add_hook($STORE, $SCFG) }, 'no error', 'a project separates them');
    isnt($PLUGIN->get_identity($SCFG, $STORE), $identity, 'identity');
};

subtest 'a VM runs on a disk in the project, which grows up to the quota' => sub {
    is(alloc(700), 'vm-700-disk-0', 'names are independent');
    is(class_and_copies('vm-700-disk-0'), 'pair 2', 'the class applies');
    configure_guest(1, 700, "scsi0: $STORE:vm-700-disk-0\n");
    my $vm = TestVm->start(700, 'vm-700-disk-0');
    my $resize = sub($size) { $PLUGIN->volume_resize($SCFG, $STORE, 'vm-700-disk-0', $size, 1) };
    like(error_of { $resize->(21 * MIB) }, qr/quota is 20 MiB.*E2705/);
    $resize->(5 * MIB);
    $vm->qmp('block_resize', 'node-name' => 'disk', size => 5 * MIB);
    ok($vm->io('write -P 7 4M 4k'), 'the new space is usable');
};

subtest 'linked clones, renamed disks and imports stay in the project' => sub {
    my $base = $PLUGIN->create_base($STORE, $SCFG, 'vm-700-disk-0');
    local $SCFG->@{qw(blockd-class blockd-copies)} = ('standard', 1);
    my $clone = $PLUGIN->clone_image($SCFG, $STORE, $base, 701);
    is(class_and_copies($clone), 'standard 1', 'a clone gets the present options');
    $PLUGIN->rename_volume($SCFG, $STORE, $clone, 702);

    my @format = ('raw+size', undef, undef, 0);
    open(my $out, '>', "$WORK_DIR/stream") or die "cannot create the stream: $!\n";
    $PLUGIN->volume_export($SCFG, $STORE, $out, 'vm-702-disk-0', @format);
    open(my $in, '<', "$WORK_DIR/stream") or die "cannot open the stream: $!\n";
    $PLUGIN->volume_import($SCFG, $STORE, $in, 'vm-703-disk-0', @format, 0);
    is(class_and_copies('vm-703-disk-0'), 'standard 1', 'so does an import');
    ok(io(path('vm-703-disk-0'), 'read -P 7 4M 4k'), 'the data follows');

    is_deeply(volids(), [map { "$STORE:$_-disk-0" } qw(base-700 vm-702 vm-703)], 'the list');
    delete local $SCFG->{'blockd-project'};
    is_deeply(volids(), $outside, 'a storage without the project sees none of them');
};

subtest 'the quota is the size of the storage' => sub {
    wait_until('all drives are up', sub { ctl('status')->{drives_up} == 3 });
    wait_until('all hosts have reported', sub { !ctl('df --copies=3')->{provisional} });
    is_deeply(status(), [20 * MIB, 5 * MIB, 15 * MIB, 1], 'sizes count as used');
    ctl('project set team quota=10MB');
    is_deeply(status(), [10_000_000, 0, 10_000_000, 1], 'a quota below the usage');
    ctl('project set team quota=none');
    my $capacity = status()->[0];
    cmp_ok($capacity, '>', 20 * MIB, 'without a quota, the drives count');
    ctl('project set team quota=1PiB');
    my ($total, $available) = status()->@*;
    cmp_ok($total, '<', 1.1 * $capacity, 'a quota does not enlarge the storage');
    cmp_ok($available, '<=', $total, 'no more is available than the drives hold');
};

subtest 'new disks, linked clones and imports are encrypted' => sub {
    my $encryption = sub($volname) {
        return ctl("volume show --properties team/$volname")->{properties}->{encryption}->{value};
    };
    ok($PLUGIN->options()->{'blockd-encrypt'} && $PLUGIN->properties()->{'blockd-encrypt'});
    delete local $SCFG->{'blockd-class'};
    local $SCFG->{'blockd-encrypt'} = 1;
    is($encryption->(alloc(704)), 'on', 'a new disk');
    my $clone = $PLUGIN->clone_image($SCFG, $STORE, 'base-700-disk-0', 705);
    is($encryption->($clone), 'on', 'a clone of an unencrypted template');
    open(my $in, '<', "$WORK_DIR/stream") or die "cannot open the stream: $!\n";
    $PLUGIN->volume_import($SCFG, $STORE, $in, 'vm-706-disk-0', 'raw+size', undef, undef, 0, 0);
    is($encryption->('vm-706-disk-0'), 'on', 'an import');
    ok(io(path($_), 'read -P 7 4M 4k'), "$_ has the data") for $clone, 'vm-706-disk-0';

    $SCFG->{'blockd-encrypt'} = 0;
    my $base = $PLUGIN->create_base($STORE, $SCFG, 'vm-704-disk-0');
    $clone = $PLUGIN->clone_image($SCFG, $STORE, $base, 707);
    is($encryption->($clone), 'on', 'a clone of an encrypted template, without the option');
    is($encryption->(alloc(708)), 'off', 'a new disk without the option');
};

subtest 'new disks get the properties of the storage' => sub {
    my $update = sub($text) { $PLUGIN->on_update_hook($STORE, { 'blockd-properties' => $text }) };
    like(error_of { $update->('iops=5') }, qr/use the properties .*at least 100/s);
    local $SCFG->{'blockd-properties'} = 'iops=3000 write_through=on';
    is(error_of { $update->($SCFG->{'blockd-properties'}) }, 'no error');
    my $properties = ctl('volume show --properties team/' . alloc(709))->{properties};
    is_deeply([map { $properties->{$_}->{value} } qw(iops write_through)], [3000, 'on']);
};

subtest 'a kernel device' => sub {
    plan(skip_all => 'mapping needs root') if $> != 0;
    my $device = $PLUGIN->map_volume($STORE, $SCFG, 'vm-702-disk-0');
    ok(io($device, 'read -P 7 4M 4k'), 'mapped');
    free('vm-702-disk-0');
    ok(!-l $device, 'freeing unmaps it');
};

done_testing();
