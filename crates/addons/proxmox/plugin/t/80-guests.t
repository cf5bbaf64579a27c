#!/usr/bin/perl -T

use v5.36;

use Test::More;

use PVE::Cluster;
use TestCluster;

$PVE::Storage::STORAGES{$STORE} = $SCFG;
my $identity = in_pve_cluster('first');

my sub labels($volume) { ctl("volume show $volume --chunks=0")->{labels} }
my sub group($vmid) { join(' ', volume_names("--selector pve.guest=$vmid")) }
my sub update() { die $_ for $PLUGIN->update_labels() }

subtest 'the group of a guest follows its configuration' => sub {
    alloc(800, $_) for undef, undef, map { "vm-800-$_" } qw(cloudinit state-s fleece-0);
    my $disks = "scsi0: $STORE:vm-800-disk-0\nscsi1: $STORE:vm-800-disk-1\n";
    configure_guest(2, 800, "lock: create\n$disks");
    update();
    ok(!group(800) && labels('vm-800-disk-0')->{'pve.new'}, 'disks that are being filled stay out');
    configure_guest(2, 800, $disks);
    update();
    is(group(800), 'vm-800-disk-0 vm-800-disk-1');
    is(labels('vm-800-disk-0')->{'pve.new'}, undef);
    ctl('volume create vm-9999-old --size 1MiB');
    ctl('volume clone vm-800-disk-0 vm-800-disk-9');
    configure_guest(2, 800, <<~"END");
        name: shop
        ide0: local:iso/debian.iso,media=cdrom
        ide2: $STORE:vm-800-cloudinit,media=cdrom
        scsi0: $STORE:vm-800-disk-0,size=4M
        scsi1: discard=on,file=$STORE:vm-9999-old
        scsi2: local-lvm:vm-800-disk-0
        scsi3: /dev/sdb
        unused0: $STORE:vm-800-disk-1
        [s]
        name: older
        vmstate: $STORE:vm-800-state-s
        END
    update();
    like(group(800), qr/disk-1/, 'one pass removes no disk');
    update();
    is(group(800), 'vm-800-disk-0 vm-9999-old', 'no unused disk, clone or temporary volume');
    is_deeply(
        [labels('vm-9999-old')->@{ map { "pve.$_" } qw(owner name disk elsewhere state) }],
        [$identity, 'shop', 'scsi1', 'scsi2 scsi3', undef],
        'a disk that had no labels',
    );

    configure_guest(2, 800, "name: store\nscsi0: $STORE:vm-800-disk-0\n");
    {
        local $PVE::Cluster::IS_QUORATE = 0;
        update();
        is(labels('vm-800-disk-0')->{'pve.name'}, 'shop', 'no change without a quorum');
    }
    update() for 1, 2;
    is_deeply([labels('vm-800-disk-0')->@{qw(pve.name pve.elsewhere)}], ['store', undef], 'renamed');
};

subtest 'reassigned, cloned and deleted disks' => sub {
    $PLUGIN->rename_volume($SCFG, $STORE, 'vm-800-disk-0', 801);
    is_deeply([group(800), group(801)], ['', 'vm-801-disk-0'], 'reassigned');
    is(labels('vm-801-disk-0')->{'pve.name'}, undef, 'without the old name');
    $PLUGIN->clone_image($SCFG, $STORE, $PLUGIN->create_base($STORE, $SCFG, 'vm-801-disk-0'), 802);
    is_deeply([group(801), group(802)], ['base-801-disk-0', 'vm-802-disk-0'], 'a linked clone');
    configure_guest(1, 802, "hostname: dns\nrootfs: $STORE:vm-802-disk-0,size=4M\n", 'lxc');
    update();
    is(labels('vm-802-disk-0')->{'pve.name'}, 'dns', 'a container');

    free('vm-802-disk-0');
    alloc(802);
    update();
    ctl('volume undelete vm-802-disk-0 --as vm-802-disk-5');
    is(group(802), 'vm-802-disk-0', 'the disk of an earlier guest with that ID stays out');
};

subtest 'a hibernated VM resumes only on the disk that it left' => sub {
    my $disk = alloc(810);
    my $config = "scsi0: $STORE:$disk\n";
    my $hibernated = "${config}lock: suspended\nvmstate: local-lvm:vm-810-state-suspend\n";
    ctl("snapshot create $disk\@blockd.old");
    configure_guest(1, 810, $config);
    activate($disk);
    configure_guest(1, 810, $hibernated);
    is(error_of { activate($disk) }, 'no error', 'an unchanged disk');
    like(error_of { ctl("volume rollback $disk\@blockd.old") }, qr/E1203/, 'before QEMU opens it');
    ok(io(path($disk), 'write 0 4k'), 'QEMU can open it');
    deactivate($disk);

    ctl("volume rollback $disk\@blockd.old");
    update();
    is(labels($disk)->{'pve.state'}, 'hibernated');
    like(error_of { activate($disk) }, qr/cannot resume VM 810: .* was rewound/);
    configure_guest(1, 810, $config);
    is(error_of { activate($disk) }, 'no error', 'it boots without the saved memory');

    ctl("volume label $disk pve.branch-");
    configure_guest(1, 810, $hibernated);
    my ($remedy) = error_of { activate($disk) } =~ /may have been .*'blockctl (.*)'/;
    ctl($remedy);
    is(error_of { activate($disk) }, 'no error', 'an administrator vouches for an unknown disk');
    deactivate($disk);
};

subtest 'a volume of a lower role is used only after an administrator has handed it over' => sub {
    ctl("user create ops --role operator --output $WORK_DIR/ops");
    run($PVE::Storage::Custom::Blockd::Blockctl::COMMAND[0], '--config', "$WORK_DIR/ops/blockctl.toml",
        qw(volume create vm-830-disk-0 --size 1MiB));
    configure_guest(1, 830, "scsi0: $STORE:vm-830-disk-0\n");
    my $error = error_of { activate('vm-830-disk-0') };
    my ($label) = $error =~ /was created by ops.*'blockctl (volume label [^']+)'/ or return fail($error);
    ctl($label);
    is(error_of { activate('vm-830-disk-0') }, 'no error');
};

subtest 'a volume without an owner is deleted only as the disk of a guest' => sub {
    ctl('volume create vm-820-disk-0 --size 1MiB');
    configure_guest(1, 820, "unused0: $STORE:vm-820-disk-0\n");
    update();
    like(error_of { free('vm-820-disk-0') }, qr/has no owner/, 'a rescan does not claim it');
    configure_guest(1, 820, "[s]\nscsi0: $STORE:vm-820-disk-0\n");
    is(error_of { free('vm-820-disk-0') }, 'no error');
};

subtest 'another cluster is refused until it takes the volumes over' => sub {
    my $disk = alloc(830);
    $PLUGIN->volume_snapshot($SCFG, $STORE, $disk, 's');
    unlink("$WORK_DIR/first/pve-root-ca.pem") or die "cannot remove the certificate: $!\n";
    is(error_of { activate($disk) }, 'no error', 'the identity outlasts the certificate');
    my $labels = labels($disk);

    in_pve_cluster('second');
    configure_guest(1, 830, "name: other\nscsi0: $STORE:$disk\n");
    is_deeply($PLUGIN->list_images($STORE, $SCFG, 830), [], 'not listed');
    my %calls = (
        (map { $_ => [$STORE, $SCFG, $disk] } qw(activate_volume create_base free_image map_volume)),
        (map { ("volume_snapshot$_" => [$SCFG, $STORE, $disk, 's']) } '', qw(_delete _rollback)),
        clone_image => [$SCFG, $STORE, $disk, 831, 's'],
        rename_snapshot => [$SCFG, $STORE, $disk, 's', 't'],
        rename_volume => [$SCFG, $STORE, $disk, 831],
        volume_export => [$SCFG, $STORE, undef, $disk, 'raw+size', undef, undef, 0],
        volume_resize => [$SCFG, $STORE, $disk, 8 * MIB, 0],
        volume_rollback_is_possible => [$SCFG, $STORE, $disk, 's'],
    );
    like(error_of { $PLUGIN->$_($calls{$_}->@*) }, qr/belongs to another/, $_) for sort keys %calls;
    update() for 1, 2;
    is_deeply(labels($disk), $labels, 'the labels stay');

    my $own = alloc(830);
    isnt(ctl("volume show $own")->{guest}, ctl("volume show $disk")->{guest}, 'separate guests');

    my ($remedy) = error_of { activate($disk) } =~ /'blockctl (.*)'/;
    ctl($remedy);
    is(error_of { activate($disk) }, 'no error', 'taken over');
    free($_) for $disk, $own;
};

done_testing();
