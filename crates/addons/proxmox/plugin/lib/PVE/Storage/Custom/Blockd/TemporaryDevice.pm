package PVE::Storage::Custom::Blockd::TemporaryDevice;

# The path of a device that is unmapped when the path goes out of scope. It is for a caller that
# never deactivates the volume. A leftover device would keep the volume attached to this host.

use v5.36;

use PVE::Storage::Custom::Blockd::Device;

use overload '""' => sub($self, @) { $self->{path} }, fallback => 1;

sub new($class, $export) {
    # A killed task may have left a device, whose cache lacks what the VM has written since.
    PVE::Storage::Custom::Blockd::Device::remove($export);
    my $path = PVE::Storage::Custom::Blockd::Device::create($export);
    return bless({ export => $export, path => $path }, $class);
}

sub DESTROY($self) {
    local ($@, $?, $!);
    eval { PVE::Storage::Custom::Blockd::Device::remove($self->{export}); 1 } or warn $@;
    return;
}

1;
