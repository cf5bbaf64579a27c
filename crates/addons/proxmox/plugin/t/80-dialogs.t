#!/usr/bin/perl -T

use v5.36;

use Test::More;

use TestCluster;

my ($properties, $options, $data) = map { $PLUGIN->$_() } qw(properties options plugindata);

for my $name (sort keys %$properties) {
    ok($properties->{$name}->{title}, "$name has a label");
    ok($options->{$name}->{optional}, "$name may be left empty");
}
ok($options->{$_}, "$_ is an option")
    for map { sort keys $data->{"$_-properties"}->%* } qw(advanced hidden);

my $stored = { %$SCFG, 'blockd-class' => 'deleted' };

my sub edit($fields, $cleared = undef) {
    return error_of { $PLUGIN->on_update_hook_full($STORE, $stored, $fields, $cleared, {}) };
}

is(edit({ 'blockd-class' => 'deleted', disable => 1, 'blockd-encrypt' => 0 }), 'no error',
    'fields that the Edit dialog submits unchanged are not checked');
like(edit({ 'blockd-class' => 'misspelled' }), qr/cannot use class misspelled/);
is(edit({ 'blockd-properties' => 'iops=500' }, ['blockd-class']), 'no error', 'a cleared field');

local $PVE::Storage::STORAGES{$STORE} = { %$SCFG, 'blockd-project' => 'deleted' };
like(error_of { $PLUGIN->on_update_hook($STORE, { 'blockd-properties' => 'iops=500' }) },
    qr/cannot use project deleted/, "version 8 checks properties in the storage's project too");
is(error_of { $PLUGIN->on_update_hook($STORE, { disable => 1 }) }, 'no error', 'and can disable it');

done_testing();
