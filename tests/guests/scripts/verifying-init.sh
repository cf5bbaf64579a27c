#!/busybox sh
# Process 1 of a guest that keeps writing and verifying all its disks, and reports on the console.
# Any error ends this script, which makes the kernel panic.
set -e -o pipefail
/busybox mkdir -p /bin /dev /proc /sys /written
/busybox --install -s /bin
mount -t devtmpfs dev /dev
mount -t proc proc /proc
mount -t sysfs sys /sys
for module in /modules/*.ko; do
    [ ! -e "$module" ] || insmod "$module"
done

cd /sys/block
for disk in vd*; do
    echo "disk $(cat "$disk/serial") has physical blocks of $(cat "$disk/queue/physical_block_size")"
    blkdiscard -o $((16 << 20)) -l $((8 << 20)) "/dev/$disk"
    mkdir "/written/$disk"
done

round=0
while true; do
    round=$((round + 1))
    sizes=
    for disk in vd*; do
        # A piece has 64 KiB. Writing at the end of the disk shows that added space is usable.
        read -r sectors < "$disk/size"
        pieces=$((sectors / 128))
        piece=$((pieces - 1 - round % 4))
        head -c 65536 /dev/urandom > "/written/$disk/$piece"
        dd if="/written/$disk/$piece" of="/dev/$disk" bs=64k seek=$piece oflag=direct conv=notrunc,fsync status=none
        for file in "/written/$disk"/*; do
            dd if="/dev/$disk" bs=64k skip="${file##*/}" count=1 iflag=direct status=none | cmp - "$file"
        done
        sizes="$sizes $((pieces / 16))"
    done
    echo "verified round $round, MiB:$sizes"
    sleep 0.5
done
