package PVE::QemuServer::Helpers;

use v5.36;

use TestVm;

sub vm_running_locally($vmid) {
    return TestVm::find($vmid) ? 1 : undef;
}

1;
