# Prints a host's state for src/adopt/observe.rs, in sections that start with a NUL byte and a title.
set -eu
group=$1 pool=$2 offered=$3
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
section node
blockctl --format=json host show --local

# Proxmox offers a storage on all nodes by default, also on those that were installed without its group or dataset.
if [ "$offered" = yes ]; then
    if [ -n "$pool" ]; then groups=$(vgs --noheadings -o vg_name); else groups=$(zfs list -H -o name); fi
    printf '%s\n' $groups | grep -Fqx "$group" || offered=no
fi
if [ "$offered" = yes ] && [ -n "$pool" ]; then
    report='--noheadings --nosuffix --units b'
    space=$(vgs $report -o vg_size,vg_free "$group")
    section group $space
    lvs $report --separator '|' -o lv_name,lv_uuid,lv_size,pool_lv,data_percent,metadata_percent "$group"
elif [ "$offered" = yes ]; then
    section zfs
    zfs list -Hp -d 2 -t filesystem,volume,snapshot \
        -o name,guid,used,available,logicalreferenced,volsize,refquota "$group"
fi
for device in "/dev/$group"/blockd-adopt* "/dev/zvol/$group"/blockd-adopt*; do
    [ -b "$device" ] || continue
    # A name or path proves nothing about the contents. Byte 72 of the superblock has the drive's ID.
    id=$(dd if="$device" bs=4096 count=1 iflag=direct status=none | od -An -tx8 --endian=little -j72 -N8) || continue
    id=${id# }
    if [ -e "$state/removed-$id" ]; then section removed "${device##*/}"; fi
    section drive "${device##*/}" "$id"
done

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
        elif kill -0 "$(cat "/run/qemu-server/$id.pid" 2> /dev/null)" 2> /dev/null; then
            status=running
        fi
        # The hash comes first, so that it is never newer than the text.
        digest=$(sha1sum "$file")
        section guest $kind "$id" $status "${digest%% *}"
        cat "$file"
    done
done
