#!/usr/bin/env bash
# Runs commands in a tarball of this repository's last commit, on a minimal Debian 12 that has only a C compiler
# and the Rust toolchain. This shows that the README lists all prerequisites.
#
# Usage: tools/clean-room.sh root|user COMMAND [root|user COMMAND]...
#
# Each shell command runs as root or as an ordinary user, and finds the build of the commands before it. The script
# itself needs root, mmdebstrap and a git checkout. It uses a temporary chroot with private mount and PID namespaces,
# and removes it afterwards.
set -euo pipefail
usage() {
    echo "usage: $0 root|user COMMAND [root|user COMMAND]..." >&2
    exit 2
}
[ $# -ge 2 ] && [ $(($# % 2)) = 0 ] || usage
for ((i = 1; i < $#; i += 2)); do
    [ "${!i}" = root ] || [ "${!i}" = user ] || usage
done
repository=$(cd "$(dirname "$0")/.." && pwd)
root_dir=$(mktemp -d /var/tmp/blockd-clean-room.XXXXXX)
trap 'rm -rf --one-file-system "$root_dir"' EXIT
chmod 755 "$root_dir"

# shellcheck disable=SC2016 # apt-get expands the variable.
mirror=$(apt-get indextargets --format '$(REPO_URI)' 'Label: Debian' | sed -n 1p)
mmdebstrap --quiet --variant=apt --include=gcc,libc6-dev,ca-certificates bookworm "$root_dir" ${mirror:+"$mirror"}
git --git-dir="$repository/.git" archive --prefix=blockd/ HEAD | tar -x --no-same-permissions -C "$root_dir"
mkdir -p "$root_dir"/opt/{rustup,bin,cargo} "$root_dir/usr/local/share/ca-certificates"
cp -L /etc/resolv.conf /etc/hosts "$root_dir/etc/"
# nfs-ganesha needs this link, which Debian creates at its first boot.
ln -s ../proc/self/mounts "$root_dir/etc/mtab"
chroot "$root_dir" useradd --create-home --uid 1000 user

rustup=${RUSTUP_HOME:-$HOME/.rustup}
cargo=${CARGO_HOME:-$HOME/.cargo}
export root_dir rustup cargo
# shellcheck disable=SC2016 # The inner shell expands the variables.
unshare --mount --pid --fork --kill-child bash -c '
    set -eu
    # Programs that change the propagation of mounts need the root directory to be a mount point.
    mount --bind "$root_dir" "$root_dir"
    mount --bind -o ro "$rustup" "$root_dir/opt/rustup"
    mount --bind -o ro "$cargo/bin" "$root_dir/opt/bin"
    # The registries may be reachable only through a proxy that this machine trusts.
    for dir in /etc/ssl/certs /usr/share/ca-certificates /usr/local/share/ca-certificates; do
        [ ! -d $dir ] || mount --bind -o ro $dir "$root_dir$dir"
    done
    mount --rbind /dev "$root_dir/dev"
    mount -t proc proc "$root_dir/proc"
    mount -t sysfs -o ro sysfs "$root_dir/sys"
    # A test of the CSI driver injects an error into its own file system through this directory.
    [ ! -d /sys/fs/ext4 ] || mount --bind /sys/fs/ext4 "$root_dir/sys/fs/ext4"
    while [ $# -gt 0 ]; do
        chroot "$root_dir" chown -R "$1:" /blockd /opt/cargo
        path=/opt/bin:/usr/bin:/bin
        [ "$1" = user ] || path=$path:/usr/sbin:/sbin
        # The limits are those of a login on Debian.
        prlimit --nofile=1024: --memlock=8388608: \
            chroot "$root_dir" setpriv --reuid "$1" --regid "$1" --clear-groups --reset-env \
            env PATH=$path RUSTUP_HOME=/opt/rustup CARGO_HOME=/opt/cargo \
            sh -c "cd /blockd && $2"
        shift 2
    done
' bash "$@"
