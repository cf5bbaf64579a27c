#!/usr/bin/env bash
# Runs a command in a fresh clone of this repository's last commit, on a minimal Debian that has only gcc, git and
# the Rust toolchain. This shows that the README lists all prerequisites.
#
# Usage: tools/clean-room.sh root|user COMMAND [ARGUMENT...]
#
# The first argument selects whether the command runs as root or as an unprivileged user. The script itself needs
# root and debootstrap. It uses a temporary chroot with private mount and PID namespaces and removes it afterwards.
# The base system is cached in $CLEAN_ROOM_BASE.
set -euo pipefail
if [ $# -lt 2 ] || { [ "$1" != root ] && [ "$1" != user ]; }; then
    echo "usage: $0 root|user COMMAND [ARGUMENT...]" >&2
    exit 2
fi
account=$1
shift
repository=$(cd "$(dirname "$0")/.." && pwd)
base=${CLEAN_ROOM_BASE:-/var/tmp/blockd-clean-room-base}
root_dir=$(mktemp -d /var/tmp/blockd-clean-room.XXXXXX)
trap 'rm -rf --one-file-system "$root_dir"' EXIT

if [ ! -e "$base/.complete" ]; then
    rm -rf "$base"
    debootstrap --variant=minbase --include=gcc,libc6-dev,git,ca-certificates bookworm "$base" >&2
    touch "$base/.complete"
fi
cp -a "$base/." "$root_dir/"
rustup=${RUSTUP_HOME:-$HOME/.rustup}
cargo=${CARGO_HOME:-$HOME/.cargo}
git clone -q --no-local "$repository" "$root_dir/blockd"
mkdir -p "$root_dir/opt/rustup" "$root_dir/opt/bin" "$root_dir/home/user"
cp -L /etc/resolv.conf "$root_dir/etc/resolv.conf"
cp -L /etc/hosts "$root_dir/etc/hosts"
chroot "$root_dir" useradd -M -d /home/user user 2>/dev/null || true
case $account in
root) run_as="env HOME=/root" ;;
user)
    chown -R 1000:1000 "$root_dir/blockd" "$root_dir/home/user"
    run_as="setpriv --reuid=1000 --regid=1000 --clear-groups env HOME=/home/user"
    ;;
esac
export root_dir rustup cargo run_as
unshare --mount --pid --fork bash -c '
    set -eu
    mount --bind -o ro "$rustup" "$root_dir/opt/rustup"
    mount --bind -o ro "$cargo/bin" "$root_dir/opt/bin"
    mount --bind -o ro /etc/ssl/certs "$root_dir/etc/ssl/certs"
    mount --bind -o ro /usr/share/ca-certificates "$root_dir/usr/share/ca-certificates"
    [ ! -d /usr/local/share/ca-certificates ] || {
        mkdir -p "$root_dir/usr/local/share/ca-certificates"
        mount --bind -o ro /usr/local/share/ca-certificates "$root_dir/usr/local/share/ca-certificates"
    }
    mount --rbind /dev "$root_dir/dev"
    mount -t proc proc "$root_dir/proc"
    mount -t sysfs -o ro sysfs "$root_dir/sys"
    # When cargo started this script, CARGO_HOME names a directory outside the chroot.
    exec chroot "$root_dir" env -u CARGO_HOME $run_as PATH=/opt/bin:/usr/sbin:/usr/bin:/sbin:/bin RUSTUP_HOME=/opt/rustup \
        sh -c "cd /blockd && exec \"\$@\"" sh "$@"
' bash "$@"
