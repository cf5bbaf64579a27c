package PVE::Notify;

use v5.36;

our @SENT;

sub notify($severity, $template, $data, $fields) {
    -f "templates/$template-$_.txt.hbs" or die "$template has no $_\n" for qw(subject body);
    push @SENT, { %$data, severity => $severity, fields => $fields };
    return;
}

1;
