package PVE::Storage::Custom::Blockd::Wrap;

# Wraps functions of qemu-server, for what the storage API does not reach. Internals.pm checks that
# they still have the expected form.

use v5.36;

use Exporter qw(import);

our @EXPORT_OK = qw(wrap);

# Makes each call of a function of PVE::QemuServer go to $wrapper, which gets the original and the
# arguments. Repeating this has no effect. Returns whether that function exists.
sub wrap($name, $wrapper) {
    state %is_wrapped;
    return 1 if $is_wrapped{$name}->{$wrapper};
    my $original = PVE::QemuServer->can($name) or return 0;
    no strict 'refs';
    no warnings qw(redefine prototype);
    *{"PVE::QemuServer::$name"} = sub(@arguments) { $wrapper->($original, @arguments) };
    return $is_wrapped{$name}->{$wrapper} = 1;
}

1;
