# A VM that bin/guest has frozen is always thawed. These tests need no cluster.

use v5.36;

use IPC::Open2 qw(open2);
use Test::More;

use TestSite;

my $FILE = 'nodes/pve1/qemu-server/100.conf';
put($FILE, "agent: 1\n");
put('100.running');

my ($pid, $answers, $input);

# Returns the first answer.
sub freeze($log = '') {
    put('100.agent', $log);
    $pid = open2($answers, $input, $^X, qw(-Ilib -It/lib -MTestSite bin/guest freeze 100));
    return scalar(<$answers>);
}

# Returns the agent's requests once the freezing process has ended, and the leftovers are thawed.
sub requests() {
    waitpid($pid, 0);
    eval { PVE::Storage::Custom::Blockd::Freeze::thaw_leftovers() };
    return get('100.agent');
}

subtest 'the freeze lasts until the input ends' => sub {
    like(freeze(), qr/Ok/);
    PVE::Storage::Custom::Blockd::Freeze::thaw_leftovers();
    is(get('100.agent'), 'freeze ');
    close($input);
    like(<$answers>, qr/Ok/);
    is(requests(), 'freeze thaw ');
};

subtest 'a daemon that hangs cannot prolong it' => sub {
    local $ENV{BLOCKD_TEST_FREEZE_LIMIT} = 0;
    freeze();
    like(<$answers>, qr/thawed before/);
    is(get('100.agent'), 'freeze thaw ');
    waitpid($pid, 0);
};

subtest 'a freeze that another program has ended does not count' => sub {
    freeze();
    put('100.agent', '');
    close($input);
    like(<$answers>, qr/thawed before/);
    waitpid($pid, 0);
};

subtest 'after a kill, the thaw is repeated until the agent confirms it' => sub {
    freeze();
    kill('KILL', $pid);
    put('100.silent', '.');
    is(requests(), 'freeze thaw ');
    remove('100.silent');
    is(requests(), 'freeze thaw thaw ') for 1, 2;
};

subtest 'a freeze that times out is thawed' => sub {
    put('100.silent', 'freeze');
    like(freeze(), qr/in time/);
    is(requests(), 'freeze thaw ');
    remove('100.silent');
};

subtest 'the freezes of Proxmox VE are left alone' => sub {
    like(freeze('freeze '), qr/another program/);
    is(requests(), 'freeze ');
    put($FILE, "agent: 1\nlock: snapshot\n");
    like(freeze(), qr/is locked/);
    is(requests(), '');
};

done_testing();
