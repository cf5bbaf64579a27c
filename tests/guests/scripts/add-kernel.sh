# A hook of mmdebstrap. Unpacks the kernel's modules into the root file system $1, and moves the kernel next to it.
# Installing the package instead would pull in initramfs-tools, and build an initial RAM disk that no guest uses.
set -eu
export APT_CONFIG="$MMDEBSTRAP_APT_CONFIG"
cd "$1/tmp"
package=$(apt-cache depends linux-image-6.12-cloud-amd64 | sed -n 's/^ *Depends: //p')
apt-get -o APT::Sandbox::User=root download "$package"
dpkg-deb --fsys-tarfile ./*.deb | tar -x --keep-directory-symlink -C "$1"
rm ./*.deb
chroot "$1" depmod "${package#linux-image-}"
mv "$1"/boot/vmlinuz-* "$1/../vmlinuz"

# The initial RAM disk needs busybox, and the modules for the root disk in load order.
mkdir -p "$1/../initrd/modules"
mv "$1/bin/busybox" "$1/../initrd"
chroot "$1" modprobe --set-version "${package#linux-image-}" --show-depends --all virtio_pci virtio_blk ext4 |
    awk '$1 == "insmod" && !seen[$2]++ { print 100 + NR, $2 }' |
    while read -r order module; do
        xz -dcf "$1$module" > "$1/../initrd/modules/$order.ko"
    done

# Work at boot that takes many seconds under emulation.
chroot "$1" systemctl mask getty.target serial-getty@ttyS0.service ldconfig.service e2scrub_reap.service \
    systemd-journal-catalog-update.service timers.target lvm2-monitor.service
# Only one test needs the file servers, and it starts them.
for unit in nfs- rpcbind ksmbd; do
    rm -f "$1"/etc/systemd/system/*.wants/"$unit"*
done
echo guest > "$1/etc/hostname"
echo '127.0.0.1 localhost guest' > "$1/etc/hosts"
echo 0123456789abcdef0123456789abcdef > "$1/etc/machine-id"
