# Prints a host's state for src/adopt/observe.rs, in sections that start with a NUL byte and a title.
# Each local storage has three arguments: its name, its volume group or dataset, and its thin pool, which ZFS lacks.
set -eu
state=/var/lib/blockd-adopt
export LVM_SUPPRESS_FD_WARNINGS=1

section() {
    printf '\000%s\n' "$*"
}

# While this lock is held, no step starts.
exec 9>> /run/blockd-adopt.lock
flock --shared --nonblock 9 || section busy
generation=0
[ ! -e $state/generation ] || read -r generation < $state/generation
section generation "$generation"
if [ -e $state/move ]; then
    section note
    cat $state/move
fi
for receipt in "$state"/kept-*; do
    [ ! -e "$receipt" ] || section kept "${receipt#"$state"/kept-}"
done
if command -v blockctl > /dev/null; then
    section node
    blockctl --format=json host show --local
fi

describe_lvm() {
    report='--noheadings --nosuffix --units b'
    space=$(vgs $report -o vg_size,vg_free "$group")
    section group "$storage" $space
    lvs $report --separator '|' -o lv_name,lv_uuid,lv_size,pool_lv,data_percent,metadata_percent "$group"
}

describe_zfs() {
    zpool=${group%%/*}
    layout=$(zpool list -vH "$zpool")
    for vdev in $(printf '%s\n' "$layout" | cut -f2 | grep -E '^(raidz|draid)[123][-:]'); do
        # The name of a dRAID includes its width.
        case $vdev in
        raidz*) shape=$(zpool get -Hp -o value ashift,numchildren "$zpool" "$vdev") ;;
        *) shape="$(zpool get -Hp -o value ashift "$zpool") -" ;;
        esac
        section vdev "$vdev" $shape
    done
    section zfs "$storage"
    zfs list -Hp -d 2 -t filesystem,volume,snapshot \
        -o name,guid,used,available,logicalreferenced,volsize,refquota,volblocksize,usedbyrefreservation "$group"
}

while [ $# -gt 0 ]; do
    storage=$1 group=$2 pool=$3
    shift 3
    # Proxmox offers a storage on all hosts by default, also on those without its group, its dataset or ZFS.
    if [ -n "$pool" ]; then
        groups=$(vgs --noheadings -o vg_name) devices=/dev/$group
    else
        groups=$(zfs list -H -o name || [ ! -e /dev/zfs ]) devices=/dev/zvol/$group
    fi
    printf '%s\n' $groups | grep -Fqx "$group" || continue
    if [ -n "$pool" ]; then describe_lvm; else describe_zfs; fi
    for device in "$devices"/blockd-adopt*; do
        [ -b "$device" ] || continue
        # A name or path proves nothing about the contents. Byte 72 of the superblock has the drive's ID.
        id=$(dd if="$device" bs=4096 count=1 iflag=direct status=none | od -An -tx8 --endian=little -j72 -N8) || continue
        id=${id# }
        if [ -e "$state/removed-$id" ]; then section removed "$storage" "${device##*/}"; fi
        section drive "$storage" "${device##*/}" "$id"
    done
done

# A VM keeps the QEMU with which it was started. If that program no longer starts, the move asks the VM itself.
has_old_qemu() {
    case $(readlink "/proc/$1/exe") in
    /usr/bin/qemu-system-*) "/proc/$1/exe" --version 2> /dev/null | grep -Eq 'version ([0-7]|8\.[01])\.' ;;
    *) false ;;
    esac
}

# Without the cluster file system, every volume would look unreferenced.
[ -e /etc/pve/.members ] || { echo '/etc/pve is not mounted' >&2; exit 1; }
for kind in qemu-server lxc; do
    for file in /etc/pve/$kind/*.conf; do
        id=${file##*/}
        id=${id%.conf}
        case $id in *[!0-9]*) continue ;; esac
        status=stopped
        if [ $kind = lxc ]; then
            [ "$(lxc-info -sH -n "$id" 2> /dev/null)" != RUNNING ] || status=running
        elif pid=$(cat "/run/qemu-server/$id.pid" 2> /dev/null) && kill -0 "$pid" 2> /dev/null; then
            status=running
            if has_old_qemu "$pid"; then status=old-qemu; fi
        fi
        # The hash comes first, so that it is never newer than the text.
        digest=$(sha1sum "$file")
        section guest $kind "$id" $status "${digest%% *}"
        cat "$file"
    done
done
