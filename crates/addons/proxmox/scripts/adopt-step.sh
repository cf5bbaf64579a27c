# Carries out one step for src/adopt/execute.rs. The arguments after the third are a function and its arguments.
# An empty $pool means ZFS. The script may be killed between any two commands.
set -eu
expected=$1 group=$2 pool=$3
shift 3
state=/var/lib/blockd-adopt
units=/etc/systemd/system
unit=blockd-adopt-$(printf %s "$group" | tr -c 'A-Za-z0-9_.-' _).service
[ -n "$pool" ] && devices=/dev/$group || devices=/dev/zvol/$group
export LVM_SUPPRESS_FD_WARNINGS=1

outdated() {
    echo outdated
    exit 0
}

# Replaces the file $1 with standard input, atomically and durably.
store() {
    cat > "$1.new"
    sync "$1.new"
    mv "$1.new" "$1"
    sync "${1%/*}"
}

# blockd looks for its drives only when it starts, and udev may activate them later, or never.
activate_at_boot() {
    command='udevadm settle; zvol_wait'
    [ -z "$pool" ] || command="until vgs $group && lvchange -ay @blockd-adopt; do sleep 1; done"
    store "$units/$unit" <<END
# Created by blockctl proxmox adopt.
[Unit]
Description=Activation of blockd's drives in $group
After=zfs-import.target
Before=blockd.service

[Service]
Type=oneshot
RemainAfterExit=yes
ExecStart=/bin/sh -c '$command'
TimeoutStartSec=15min
END
    mkdir -p $units/blockd.service.wants
    ln -sf "../$unit" $units/blockd.service.wants/
    sync $units/blockd.service.wants $units
}

create() {
    activate_at_boot
    store "$is_new" < /dev/null
    if [ -z "$pool" ]; then
        # An inherited sync=disabled would lose flushed writes. Further copies or snapshots would exceed the plan.
        zfs create -V "$size" -o volblocksize=16k -o volmode=dev -o primarycache=metadata -o sync=standard \
            -o copies=1 -o com.sun:auto-snapshot=false "$group/$name"
        for _ in $(seq 60); do [ -b "$devices/$name" ] || sleep 1; done
        udevadm settle
    elif [ "$place" = plain ]; then
        lvcreate --yes --addtag blockd-adopt --addtag blockd-blank -n "$name" -L "${size}b" "$group"
    else
        lvcreate --yes --addtag blockd-adopt -n "$name" -V "${size}b" --thinpool "$group/$pool"
    fi
}

provide() {
    name=$1 place=$2 old=$3 size=$4 drive=$5
    is_new=$state/new-$(printf %s "$group/$name" | tr / :)
    if [ "$old" = 0 ]; then
        create
    elif [ "$old" != "$size" ] && [ -z "$pool" ]; then
        zfs set "volsize=$size" refreservation=auto "$group/$name"
    elif [ "$old" != "$size" ]; then
        lvextend -L "${size}b" "$group/$name"
    fi
    if [ -n "$drive" ]; then
        rm -f "$is_new"
        blockctl --yes drive grow "$drive" --force='the space was free before blockctl proxmox adopt'
        return
    fi
    # Free extents hold old data. Erasing it once makes --force needless, which could format a drive with replicas.
    if [ "$place" = plain ] && lvs -o lv_tags "$group/$name" | grep -q blockd-blank; then
        # lvcreate has zeroed the first block. If it has data now, the volume was put to use after an interruption.
        if dd if="$devices/$name" bs=4096 count=1 iflag=direct status=none | cmp -s -n 4096 - /dev/zero; then
            for offset in 0 $(($(blockdev --getsize64 "$devices/$name") / 1048576 - 16)); do
                dd if=/dev/zero of="$devices/$name" bs=1M seek="$offset" count=16 conv=fsync status=none
            done
        fi
        lvchange --deltag blockd-blank "$group/$name"
    fi
    if ! blockctl --yes drive add "$devices/$name"; then
        # --no-format overrides blockd's refusal of a device that may be an outdated copy of a drive. That is safe only
        # for a drive that an interrupted attempt has just formatted.
        [ -e "$is_new" ] || exit 1
        blockctl --yes drive add --no-format "$devices/$name"
    fi
    rm -f "$is_new"
    sync $state
}

# Takes Proxmox's lock of a guest until descriptor 8 is closed, and checks that its configuration is unchanged.
hold_guest() {
    tool=$1 guest=$2 digest=$3
    # The guest has left this host, and only its partial copy remains to be deleted.
    [ -n "$digest" ] || return 0
    config=/etc/pve/qemu-server/$guest.conf lock=/run/lock/qemu-server/lock-$guest.conf
    [ "$tool" = qm ] || config=/etc/pve/lxc/$guest.conf lock=/run/lock/lxc/pve-config-$guest.lock
    mkdir -p "${lock%/*}"
    exec 8>> "$lock"
    flock --wait 10 8 || outdated
    [ "$(sha1sum "$config")" = "$digest  $config" ] || outdated
    # A power failure must not bring back a configuration that names a deleted volume.
    sync --file-system /var/lib/pve-cluster
}

# The program $1 inherits the host's lock, and outlives blockctl and its SSH connection.
start_mover() {
    rm -f $state/cancel
    printf %s "$1" | store $state/move.pl
    setsid --fork perl $state/move.pl $state "$2" < /dev/null >> $state/move.log 2>&1
}

# $5 is the note. $6 is empty, or a zvol that gives $7 bytes of its reservation to the copy.
move() {
    hold_guest "$@"
    exec 8>&-
    if [ -n "$6" ]; then
        reserved=$(zfs get -Hp -o value refreservation "$6")
        zfs set "refreservation=$((reserved > $7 ? reserved - $7 : 0))" "$6"
    fi
    printf 'tool=%s\nguest=%s\ndigest=%s\n%s' "$tool" "$guest" "$digest" "$5" | store $state/move
    : > $state/move.log
    start_mover "$4" move
}

# Without this receipt, the source with the ID $1 would look like an unused disk that has yet to move.
keep() {
    store "$state/kept-$1" < /dev/null
    forget
}

# A migration gives the source another ID, so its name $2 is also recorded on the copy $3.
keep_local_source() {
    blockctl volume label "$3" "pve.kept=$2"
    keep "$1"
}

forget() {
    rm -f $state/move
    sync $state
}

remove_unused() {
    exec 8>&-
    "$tool" set "$guest" --delete "$1" --digest "$digest"
    forget
}

delete_local_source() {
    hold_guest "$@"
    remove_unused "$4"
}

# Proxmox would move the volume $1 to the trash, where it keeps the space that the next disk needs.
erase() {
    [ ! -L "/dev/blockd/$1" ] || blockctl volume detach --device "$1"
    blockctl --yes volume delete --now "$@"
}

delete_blockd_source() {
    hold_guest "$@"
    # Proxmox does not flush an offline copy.
    [ ! -b "$devices/$6" ] || sync "$devices/$6"
    [ -n "$pool" ] || zpool sync "${group%%/*}"
    # A template has a snapshot, and may have clones. The trash keeps it for them.
    case $5 in
    *base-"$guest"-*) ;;
    *) erase "$5" ;;
    esac
    remove_unused "$4"
}

# If the mover was killed too, QEMU still has the copy open. The deletion reports it if this does not help.
abandon_move() {
    perl $state/move.pl $state abandon < /dev/null >> $state/move.log 2>&1 || true
}

delete_local_copy() {
    abandon_move
    hold_guest "$@"
    pvesm free "$4"
    forget
}

delete_blockd_copy() {
    abandon_move
    hold_guest "$@"
    erase "$4" --with-snapshots
    forget
}

drain() {
    blockctl --yes drive drain "$1"
}

# Removes the device $1, and first its drive $2, unless an earlier attempt has done that.
remove_device() {
    if [ -n "$pool" ]; then
        # lvremove would take the snapshots along, whereas zfs destroy refuses.
        origins=$(lvs --noheadings -o origin "$group")
        if printf '%s\n' $origins | grep -Fqx "$1"; then
            echo "$group/$1 has an LVM snapshot; remove that first" >&2
            exit 1
        fi
    fi
    if [ -n "$2" ]; then
        blockctl --yes drive remove "$2"
        # The cluster no longer lists the drive, so only this receipt tells it from another cluster's.
        store "$state/removed-$2" < /dev/null
    fi
    if [ -z "$pool" ]; then
        zfs destroy "$group/$1"
    else
        lvremove --yes "$group/$1"
        # An inactive volume has no device node, and still needs the unit.
        names=$(lvs --noheadings -o lv_name "$group")
        case $names in *blockd-adopt*) return ;; esac
    fi
    rm -f "$units/blockd.service.wants/$unit" "$units/$unit"
}

# Without --yes, LVM refuses if a volume has appeared in the pool since the decision. Discards would need it too.
remove_pool() {
    [ "$(lvs --noheadings -o thin_count "$group/$pool" | tr -d " ")" = 0 ] || { echo "$pool is not empty" >&2; exit 1; }
    lvchange -an "$group/$pool"
    lvremove --config devices/issue_discards=0 "$group/$pool" < /dev/null
}

withdraw() {
    if [ -n "$2" ]; then pvesm set "$1" --nodes "$2"; else pvesm set "$1" --disable 1; fi
}

mkdir -p $state
if [ "$1" = cancel ]; then
    : > $state/cancel
    exit
fi
exec 9>> /run/blockd-adopt.lock
flock --wait 10 9 || outdated
generation=0
[ ! -e $state/generation ] || read -r generation < $state/generation
[ "$generation" = "$expected" ] || outdated
echo $((generation + 1)) | store $state/generation
"$@"
