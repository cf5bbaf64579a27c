#!/usr/bin/perl -T

use v5.36;

use POSIX ();
use Test::More;

use TestCluster;

my sub size_of($volname) {
    return scalar($PLUGIN->volume_size_info($SCFG, $STORE, $volname));
}

my sub volids(@filter) {
    return [map { $_->{volid} } $PLUGIN->list_images($STORE, $SCFG, @filter)->@*];
}

subtest 'the plugin announces the API version of the host, up to the newest it knows' => sub {
    my %announced = (10 => 10, 15 => 15, 17 => 17, 18 => 17);
    for my $version (sort keys %announced) {
        local $PVE::Storage::API_VERSION = $version;
        is($PLUGIN->api(), $announced{$version}, "host with version $version");
        is(!!$PLUGIN->plugindata()->{content}->[0]->{'vm-vol'}, $version >= 17, 'content types');
    }
};

subtest 'a storage needs no options and is shared' => sub {
    is_deeply([grep { !$_->{optional} } values $PLUGIN->options()->%*], [], 'no required option');
    is_deeply([@PVE::Storage::Plugin::SHARED_STORAGE], ['blockd'], 'shared');
};

subtest 'volumes of every kind get their exact size' => sub {
    is(alloc(100, '', 8192), 'vm-100-disk-0', 'pvesm passes an empty name');
    is(size_of(alloc(100, undef, 528)), 528 * 1024, 'EFI disk');
    is(size_of(alloc(100, undef, 1000.5)), 1024512, 'the target of a move');
    is(size_of(alloc(100, undef, 1)), 4096, 'the smallest volume');
    for my $name (qw(cloudinit state-before_upgrade fleece-0 pvc-0f6ad7f2-51f3-4f0c.raw)) {
        is(alloc(101, "vm-101-$name"), "vm-101-$name", $name);
    }
    like(error_of { alloc(100, 'vm-100-disk-0') }, qr/create volume vm-100-disk-0: .*E1008/);
    like(error_of { alloc(100, 'vm-101-disk-0') }, qr/illegal name/);
    like(error_of { alloc(100, 'vm-100-a,b') }, qr/unable to parse/);
    like(error_of { size_of('vm-100-none') }, qr/vm-100-none.*fix: /, 'errors have a remedy');
};

subtest 'the list has only the volumes of this storage' => sub {
    ctl('volume create vm-not-ours --size 1MiB');
    is_deeply(volids(100), [map { "$STORE:vm-100-disk-$_" } 0 .. 3], 'of one guest');
    is_deeply(volids(100, ["$STORE:vm-101-cloudinit"]), ["$STORE:vm-101-cloudinit"], 'by name');

    local $PVE::Storage::STORAGES{first} = { type => 'blockd' };
    like(error_of { $PLUGIN->on_add_hook($STORE, $SCFG) }, qr/same volumes as 'first'/);
    local $SCFG->@{qw(blockd-prefix blockd-copies)} = ('lab', 2);
    is(error_of { $PLUGIN->on_add_hook($STORE, $SCFG) }, 'no error', 'a prefix separates them');
    is(alloc(100), 'vm-100-disk-0', 'names are independent');
    is(ctl('volume show lab.vm-100-disk-0')->{copies}, 2, 'copies');
    is_deeply(volids(), ["$STORE:vm-100-disk-0"], 'with a prefix');
};

subtest 'parallel allocations for one guest get different names' => sub {
    my @children;
    for (1 .. 8) {
        my $pid = fork() // die "cannot fork: $!\n";
        POSIX::_exit(eval { alloc(102) } ? 0 : warn($@)) if !$pid;
        push @children, $pid;
    }
    is_deeply([map { waitpid($_, 0) && $? } @children], [(0) x 8], 'all succeed');
    is(scalar(volids(102)->@*), 8, 'eight volumes');
};

subtest 'freed disks go to the trash, and temporary volumes do not' => sub {
    io(path('vm-100-disk-0'), 'write -P 7 0 4k');
    $PLUGIN->volume_snapshot($SCFG, $STORE, 'vm-100-disk-0', 'monday');
    free($_) for qw(vm-100-disk-0 vm-101-cloudinit vm-101-state-before_upgrade vm-101-fleece-0);
    is(scalar(volids(101)->@*), 1, 'freed');
    is_deeply([grep { /^vm-10/ } volume_names('--trash')], ['vm-100-disk-0'], 'trash');
    is(error_of { free('vm-100-disk-0') }, 'no error', 'freeing can be repeated');
    ctl('volume undelete vm-100-disk-0');
    ok(io(path('vm-100-disk-0', 'monday'), 'read -P 7 0 4k'), 'restored with its snapshot');
};

subtest 'a disk can be reassigned' => sub {
    alloc(103);
    my $rename = sub(@args) { $PLUGIN->rename_volume($SCFG, $STORE, @args) };
    is($rename->('vm-100-disk-0', 103), "$STORE:vm-103-disk-1", 'to a free name');
    is($rename->('vm-103-disk-1', undef, 'vm-104-data'), "$STORE:vm-104-data", 'to a given name');
    ok(io(path('vm-104-data'), 'read -P 7 0 4k'), 'the data follows');
    like(error_of { $rename->('vm-104-data', 103, 'vm-103-disk-0') }, qr/E1008/);
};

subtest 'export and import' => sub {
    my $stream = "$WORK_DIR/stream";
    my $export = sub($volname, $snapname = undef) {
        open(my $fh, '>', $stream) or die "$stream: $!\n";
        $PLUGIN->volume_export($SCFG, $STORE, $fh, $volname, 'raw+size', $snapname, undef, 0);
    };
    my $import = sub($volname, $rename = 0) {
        open(my $fh, '<', $stream) or die "$stream: $!\n";
        $PLUGIN->volume_import($SCFG, $STORE, $fh, $volname, 'raw+size', undef, undef, 0, $rename);
    };
    io(path('vm-104-data'), 'write -P 8 0 4k');
    $PLUGIN->volume_resize($SCFG, $STORE, 'vm-104-data', 9 * MIB, 0);

    $export->('vm-104-data', 'monday');
    is(-s $stream, 8 + 8 * MIB, 'a snapshot has its own size');
    is($import->('base-105-disk-0'), "$STORE:base-105-disk-0");
    ok(io(path('base-105-disk-0'), 'read -P 7 0 4k'), 'imported as a template');

    $export->('vm-104-data');
    like(error_of { $import->('vm-103-disk-0') }, qr/E1008/, 'nothing is overwritten');
    is($import->('vm-103-disk-0', 1), "$STORE:vm-103-disk-1", 'renamed');
    is(size_of('vm-103-disk-1'), 9 * MIB);
    ok(io(path('vm-103-disk-1'), 'read -P 8 0 4k', 'read -P 0 4k 8M'), 'imported');

    truncate($stream, MIB);
    like(error_of { $import->('vm-106-disk-0') }, qr/cannot import volume/, 'a truncated stream');
    is_deeply(volids(106), [], 'leaves no volume');
};

subtest 'a new disk gets a copy on the node that allocates it' => sub {
    local $SCFG->{'blockd-copies'} = 1;
    for my $node (3, 3, 2, 1) {
        on_node($node);
        my $volname = alloc(107);
        my @nodes = map { $_->{node} } ctl("volume show $volname")->{placement}->@*;
        is_deeply(\@nodes, ["n$node"], "on node $node");
    }
    local @PVE::Storage::Custom::Blockd::Blockctl::NODE_OPTIONS = ('--host=absent');
    ok(alloc(107), 'blockd need not answer on this node');
};

done_testing();
