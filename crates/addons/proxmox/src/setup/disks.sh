# Prints facts about this node's disks and their users, each as a line `KIND VALUE`. The arguments are the disks.

for file in /etc/pve/local/qemu-server/*.conf /etc/pve/local/lxc/*.conf /etc/pve/storage.cfg; do
    [ -e "$file" ] || continue
    # A file that cannot be read ends the script here.
    text=$(cat "$file")
    printf '%s\n' "$text" | sed -n 's/^hostpci[0-9]*:/pci /p'
    printf '%s\n' "$text" | grep -o "/dev/[^,\"'[:space:]]*" | while read -r path; do
        echo "configured $(readlink -m "$path")"
    done
done
[ ! -e /etc/pve/mapping/pci.cfg ] || sed -En "/node=$NODE(,|\$)/s/^/pci /p" /etc/pve/mapping/pci.cfg

# QEMU does not open a disk exclusively. Processes may exit during the search.
find /proc/[0-9]*/fd -lname '/dev/*' -printf 'open %l\n' 2>/dev/null | sort -u

mib=1048576
for disk; do
    sys=/sys/class/block/${disk##*/}
    # With native multipath, the device of an NVMe namespace is a subsystem that links to its controllers.
    for device in "$sys/device" "$sys"/device/nvme*; do
        [ ! -e "$device" ] || echo "parent:$disk $(readlink -f "$device")"
        [ ! -f "$device/transport" ] || grep -qx pcie "$device/transport" || echo "remote $disk"
    done
    # Direct reads, because the page cache does not see the writes of another host.
    size=$(($(cat "$sys/size") * 512))
    read_at() {
        timeout 20 dd if="$disk" bs=$mib skip="$1" count=1 iflag=direct,skip_bytes 2>/dev/null
    }
    has_superblock_at() {
        [ "$(read_at "$1" | head -c 8 | tr -dc A-Z)" = BLOCKDSB ]
    }
    if read_at 0 | cmp -s -n $mib - /dev/zero && read_at $((size - mib)) | cmp -s -n $mib - /dev/zero; then
        echo "blank $disk"
    elif has_superblock_at 0 || has_superblock_at 65536; then
        echo "blockd $disk"
    fi
done
