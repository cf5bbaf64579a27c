# Makes this guest the host number $1 of three. $2 builds its storages and VMs with the functions at the end.
set -eu -o pipefail
number=$1 id=10$1

echo "pve$number" | tee /etc/hostname > /proc/sys/kernel/hostname
echo "10.0.0.$number pve$number" >> /etc/hosts
mkdir -p /etc/perl/PVE/CLI /etc/pve/qemu-server /var/lib/pve-cluster
cp /root/proxmox.pm /etc/perl/PVE/CLI/qm.pm
for program in qm pvesh pvesm ssh sshd vm_create vm_write vm_read; do
    printf '#!/usr/bin/perl\nuse PVE::CLI::qm;\nStandIn::%s(@ARGV);\n' $program > /usr/sbin/$program
    chmod +x /usr/sbin/$program
done
cat > /etc/pve/.members <<END
{"nodename": "pve$number", "cluster": {"quorate": 1}, "nodelist": {"pve1": {"online": 1, "ip": "10.0.0.1"},
 "pve2": {"online": 1, "ip": "10.0.0.2"}, "pve3": {"online": 1, "ip": "10.0.0.3"}}}
END
echo pve1,pve2,pve3 > /etc/pve/storage-nodes
echo 2 > /etc/pve/copies

# udev may still be creating or renaming the interface.
cat > /root/network <<END
cd /sys/class/net
until ip address replace 10.0.0.$number/24 dev e* && ip link set e* up; do sleep 1; done
END
cat > /etc/systemd/system/proxmox.service <<END
[Unit]
Before=metad.service blockd.service
[Service]
ExecStartPre=/bin/sh /root/network
ExecStart=/usr/sbin/sshd
TimeoutStartSec=500
[Install]
WantedBy=multi-user.target
END
systemctl enable --no-reload proxmox
systemctl start proxmox

# Three emulated machines can starve each other for longer than the daemons' limits.
for daemon in blockd metad; do
    mkdir -p /etc/systemd/system/$daemon.service.d
    printf '[Service]\nWatchdogSec=0\nTimeoutStartSec=280\n' > /etc/systemd/system/$daemon.service.d/slow.conf
done

echo 'activation { monitoring = 0 }' > /etc/lvm/lvmlocal.conf
modprobe dm-thin-pool
fill='dd if=/dev/urandom bs=1M iflag=fullblock oflag=direct conv=fsync status=none'
udevadm settle
disks=(/dev/disk/by-id/virtio-disk?)

# Creates the volume group $1 on the next disk. A VM fills a quarter of its pool.
thin_pool() {
    # Without autoactivation, blockd finds its drive after a reboot only if the adoption has arranged for that.
    vgcreate --setautoactivation n "$1" "${disks[0]}"
    disks=("${disks[@]:1}")
    lvcreate --yes -n root -L 8m "$1"
    lvcreate --yes --type thin-pool -n data -L 640m --chunksize 64k --poolmetadatasize 8m "$1"
    $fill "of=/dev/$1/root" count=8
    md5sum "/dev/$1/root" >> /root/bystanders.sum
}

# Creates a pool of the type $1 on all disks. The drive must not inherit its setting for flushes.
zfs_pool() {
    modprobe zfs
    # An emulated udev can take longer than the default second to link the new partitions.
    echo 120000 > /sys/module/zfs/parameters/zfs_vdev_open_timeout_ms
    zpool create -o ashift=12 tank "$1" "${disks[@]}"
    zfs create -o sync=disabled tank/data
    head -c 1M /dev/urandom > /tank/file
    md5sum /tank/file >> /root/bystanders.sum
}

# Creates the host's VM in the storage $1.
vm() {
    path=$(vm_create "$1" "$id")
    $fill "of=$path" count=160
    dd "if=$path" bs=1M count=144 iflag=direct status=none | cksum > /root/disk.sum
}

eval "$2"
