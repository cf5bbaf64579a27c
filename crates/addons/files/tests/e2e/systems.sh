# Formats two disks of 640 MiB, and starts a process that keeps writing to each file system.
#
# The mount points below /sysroot are the paths under which blockd must show the file systems. Each file that has been
# synced is added to /tmp/synced, as by sha256sum.
printf ',64M\n,160M\n,,8e\n' | sfdisk --quiet "$DISK0"
printf ',64M,7\n,32M\n,,8e\n' | sfdisk --quiet "$DISK1"
udevadm settle

mkfs.ext4 -q "${DISK0}1"
mkfs.btrfs -q "${DISK0}2"
mkfs.ntfs --quiet --fast "${DISK1}1"
printf secret | cryptsetup luksFormat --batch-mode --pbkdf pbkdf2 --pbkdf-force-iterations 1000 "${DISK1}2" -
lvm vgcreate vg "${DISK0}3" "${DISK1}3"
lvm lvcreate --yes --name data --stripes 2 --size 400M vg
mkfs.xfs -q /dev/vg/data

mount "${DISK0}1" /sysroot
cd /sysroot
mkdir bin etc home srv
mount "${DISK0}2" home
mount /dev/vg/data srv
cat > etc/fstab <<END
UUID=$(blkid -p -o value -s UUID "${DISK0}1") / ext4 defaults 0 1
UUID=$(blkid -p -o value -s UUID "${DISK0}2") /home btrfs defaults 0 2
/dev/mapper/vg-data /srv xfs defaults 0 2
END

# The system does not know this partition, so its mount point must not be in the root file system.
mkdir -p /tmp/others/web-disk-1-part1:
ntfs-3g "${DISK1}1" /tmp/others/web-disk-1-part1:
sync

# Only the file and its folder are synced, so that the newest files are in the journal alone.
write() {
    head -c "$3" /dev/urandom > "$1/$2"
    sync "$1/$2" "$1"
    sha256sum "$1/$2" >> /tmp/synced
}

keep_writing() {
    number=0
    while :; do
        head -c 300000 /dev/urandom > "$1/../unsynced"
        # The smallest file system must not fill up.
        if [ $number -lt 500 ]; then
            write "$1" "small-$number" $((number * 4099 % 20000))
        fi
        number=$((number + 1))
    done
}

for place in /sysroot:data /sysroot:home/data /sysroot:srv/data /tmp/others:web-disk-1-part1:/data; do
    cd "${place%%:*}"
    folder=${place#*:}
    mkdir "$folder"
    sync "$folder/.."
    write "$folder" large 3000001
    (exec < /dev/null > /dev/null 2>&1; keep_writing "$folder") &
done
