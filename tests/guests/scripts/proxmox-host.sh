# Makes this guest the host number $1 of three, with a thin pool on the disk $2 that one VM fills to a quarter.
set -eu -o pipefail
number=$1 disk=$2 id=10$1

echo "pve$number" | tee /etc/hostname > /proc/sys/kernel/hostname
echo "10.0.0.$number pve$number" >> /etc/hosts
mkdir -p /etc/perl/PVE/CLI /etc/pve/qemu-server /var/lib/pve-cluster
cp /root/proxmox.pm /etc/perl/PVE/CLI/qm.pm
for program in qm pvesh pvesm ssh sshd vm_write vm_read; do
    printf '#!/usr/bin/perl\nuse PVE::CLI::qm;\nStandIn::%s(@ARGV);\n' $program > /usr/sbin/$program
    chmod +x /usr/sbin/$program
done
cat > /etc/pve/.members <<END
{"nodename": "pve$number", "cluster": {"quorate": 1}, "nodelist": {"pve1": {"online": 1, "ip": "10.0.0.1"},
 "pve2": {"online": 1, "ip": "10.0.0.2"}, "pve3": {"online": 1, "ip": "10.0.0.3"}}}
END
echo pve1,pve2,pve3 > /etc/pve/storage-nodes
echo "scsi0: local-lvm:vm-$id-disk-0" > "/etc/pve/qemu-server/$id.conf"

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
# Without autoactivation, blockd finds its drive after a reboot only if the adoption has arranged for that.
vgcreate --setautoactivation n pve "$disk"
lvcreate --yes -n root -L 8m pve
lvcreate --yes --type thin-pool -n data -L 640m --chunksize 64k --poolmetadatasize 8m pve
lvcreate --yes -n "vm-$id-disk-0" -V 160m --thinpool pve/data
fill='dd if=/dev/urandom bs=1M iflag=fullblock oflag=direct conv=fsync status=none'
$fill of=/dev/pve/root count=8
$fill "of=/dev/pve/vm-$id-disk-0" count=160
cksum < /dev/pve/root > /root/root.sum
dd "if=/dev/pve/vm-$id-disk-0" bs=1M count=144 iflag=direct status=none | cksum > /root/disk.sum
