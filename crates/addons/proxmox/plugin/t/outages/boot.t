#!/usr/bin/perl -T

use v5.36;

use Test::More;

use TestCluster;

my $disk = alloc(100);
configure_guest(1, 100, "onboot: 1\nscsi0: $STORE:$disk\n");
ok(io(path($disk), 'write -P 7 0 4k'));
wait_until('the volume is detached', sub { !holder($disk) });

subtest 'only tasks wait for the quorum, and not for ever' => sub {
    ctl('dev kill m2 m3');
    wait_until('the quorum is lost', sub { !eval { ctl('host list') } });
    like(error_of { activate($disk) }, qr/volume $disk is not usable after \d+ s: .*quorum/);
    {
        no warnings 'once';
        local $PVE::RESTEnvironment::IS_WORKER = 0;
        my $call = start_task(sub { activate($disk) });
        like(scalar(<$call>), qr/^blockd: cannot use/, 'an API call fails at once');
    }
    my @tasks = map { start_task($_) } sub { activate($disk) },
        sub { $PLUGIN->volume_size_info($SCFG, $STORE, $disk) };
    like(scalar(readline($_)), qr/waiting up to \d+ s for volume $disk: .*quorum/) for @tasks;
    ctl('dev start m2 m3');
    ok(task_succeeds($_), 'the task continues') for @tasks;
};

for my $late ('n1', 'n2 n3') {
    subtest "a guest waits for $late although metad has its quorum" => sub {
        wait_until('the volume is detached', sub { !holder($disk) });
        wait_until('it is healthy', sub { ctl("volume show $disk")->{state} eq 'healthy' });
        ctl("dev kill $late");
        my $task = start_task(sub { activate($disk) });
        like(scalar(<$task>), qr/waiting up to \d+ s for volume $disk/);
        ctl("dev start $late");
        ok(task_succeeds($task));
        ok(io(path($disk), 'read -P 7 0 4k', 'write 4k 4k'), 'the guest can start');
    };
}

subtest 'after a boot, a guest waits until blockd knows whether it was promoted elsewhere' => sub {
    no warnings 'once';
    local $PVE::Storage::Custom::Blockd::Wait::OWNERS_FILE = "$WORK_DIR/owners";
    local $PVE::Storage::Custom::Blockd::Wait::BOOT_TIMEOUT = PVE::Storage::Custom::Blockd::Wait::now() + 600;
    my $write = sub($text) {
        open(my $file, '>', "$WORK_DIR/owners") or die "cannot write the verdict: $!\n";
        print {$file} $text;
    };
    $write->('pending');
    my $task = start_task(sub { activate($disk) });
    like(scalar(<$task>), qr/checking whether another site has promoted/);
    $write->('');
    ok(task_succeeds($task));
};

my $missing = start_task(sub { activate('vm-100-disk-9') });
like(scalar(<$missing>), qr/^blockd: cannot use/, 'a missing volume is no reason to wait');

my $foreign = alloc(101);
configure_guest(2, 101, "scsi0: $STORE:$foreign\n");
activate($foreign);
ok(ctl("volume show $foreign")->{untouched}, "the disk of another host's guest is not opened");

done_testing();
