# Follows add-kernel.sh in the image with ZFS. DKMS has not necessarily built for the guest's kernel, which is not running.
kernel=${package#linux-image-}
version=$(basename "$1"/usr/src/zfs-*)
if ! chroot "$1" modinfo -k "$kernel" zfs > /dev/null 2>&1; then
    chroot "$1" dkms install "zfs/${version#zfs-}" -k "$kernel" || {
        tail -n 50 "$1"/var/lib/dkms/zfs/*/build/make.log >&2
        exit 1
    }
fi
chroot "$1" depmod "$kernel"
chroot "$1" modinfo -k "$kernel" zfs > /dev/null
