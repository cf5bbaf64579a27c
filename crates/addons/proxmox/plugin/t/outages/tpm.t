#!/usr/bin/perl -T

# Live migrations of a VM with a real swtpm, in the order of qemu-server's steps.

use v5.36;

use Test::More;

use TestCluster;
use TestTpm;
use TestVm;

END { unmap_all() }

my ($disk, $state) = (alloc(100), alloc(100));
my $config = "scsi0: $STORE:$disk\ntpmstate0: $STORE:$state,size=4M,version=v2.0\n";

my sub start() {
    my $tpm = TestTpm->start(map_volume($state));
    return { tpm => $tpm, vm => TestVm->start(100, $disk) };
}

my sub receive($from, $to) {
    configure_guest($from, 100, "lock: migrate\n$config");
    on_node($to);
    local $ENV{PVE_MIGRATED_FROM} = "pve$from";
    return start();
}

my sub clean_up($node, $guest) {
    %$guest = ();
    on_node($node);
    deactivate($_) for $disk, $state;
    return;
}

# Returns the number with which the VM would start after a crash of its host.
my sub stored_number($node) {
    on_node($node);
    run(qw(qemu-img convert -f raw), path($state), "$WORK_DIR/copy") or die "cannot copy $state\n";
    return TestTpm->start("$WORK_DIR/copy")->boot->get;
}

configure_guest(1, 100, $config);
my $source = start();
$source->{tpm}->boot->provision->set(my $number = 1);

for my $failure ('early kill', 'late kill', 'late stop', 'crash of blockd') {
    subtest "the source resumes after the target's $failure" => sub {
        my $target = receive(1, 2);
        $target->{tpm}->load($source->{tpm}->save) if $failure ne 'early kill';
        %$target = () if $failure ne 'late stop';
        ctl('dev kill n2') if $failure eq 'crash of blockd';

        configure_guest(1, 100, $config);
        $source->{tpm}->set(++$number);
        $target->{tpm}->stop if $failure eq 'late stop';
        ctl('dev start n2') if $failure eq 'crash of blockd';
        clean_up(2, $target);
        is(stored_number(1), $number, 'the target has overwritten nothing');
        $source->{tpm}->set(++$number);
        is(stored_number(1), $number, 'the TPM works');
        ok($source->{vm}->io('write 0 4k'), 'the disk works');
    };
}

for my $step ([1, 3], [3, 1]) {
    my ($from, $to) = @$step;
    subtest "the VM migrates to host $to" => sub {
        my $target = receive($from, $to);
        if ($to == 1) {
            # Neither VM may notice that blockd restarts during the copy of the memory.
            ctl("dev $_") for "kill n$from", "start n$from", "kill n$to", "start n$to";
            ok($source->{vm}->io('write 0 4k'), 'the source reconnects');
        }
        $source->{tpm}->set(++$number);
        $target->{tpm}->load($source->{tpm}->save);
        configure_guest($to, 100, $config);
        is($target->{tpm}->get, $number);
        $target->{tpm}->set(++$number);
        ok($target->{vm}->io('write 0 4k'), 'the disk works');

        $source->{tpm}->stop;
        clean_up($from, $source);
        is(stored_number($to), $number, 'the source has overwritten nothing');
        $target->{tpm}->set(++$number);
        is(stored_number($to), $number, 'the TPM works');
        $source = $target;
    };
}
clean_up(1, $source);

done_testing();
