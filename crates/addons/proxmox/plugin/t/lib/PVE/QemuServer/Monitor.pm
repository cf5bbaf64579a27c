package PVE::QemuServer::Monitor;

use v5.36;

use TestVm;

# qemu-storage-daemon lacks two commands of a VM's monitor, which are emulated here.
sub mon_cmd($vmid, $command, %arguments) {
    my $vm = TestVm::find($vmid) or die "VM $vmid not running\n";
    delete $arguments{timeout};
    return { status => $vm->{status} } if $command eq 'query-status';
    return $vm->qmp($command, %arguments) if $command ne 'human-monitor-command';

    my ($node, $request) = $arguments{'command-line'} =~ /^qemu-io (\S+) "(read .*)"\z/
        or die "unexpected monitor command\n";
    $vm->io($request, $node);
    return '';
}

1;
