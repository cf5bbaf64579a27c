# Runs PostgreSQL on the loop device $1, with its socket in the current directory. $2 is `create` at the first start.
# The caller provides a mount namespace, so that the file system and its page cache end with the server.
bin=$(pg_config --bindir)
as_user="setpriv --reuid 65534 --regid 65534 --clear-groups --pdeathsig QUIT"
# The namespace has copies of the mounts of the hosts' disks, which would keep those from ending.
umount --all --lazy --types fuse
[ "$2" != create ] || mke2fs -q -F -t ext4 -b 4096 -E nodiscard "$1"
mkdir -p mnt
mount "$1" mnt
# This takes effect at the unmount, so that even a killed test leaves no device behind.
losetup --detach "$1"
chown 65534 . mnt
if [ "$2" = create ]; then
    $as_user "$bin/initdb" --username soak --auth trust --no-locale --data-checksums --wal-segsize 1 --no-sync mnt/data
    sync --file-system mnt
fi
# The process ID in the lock file of a crashed server may have been reused.
rm -f mnt/data/postmaster.pid
exec $as_user "$bin/postgres" -D mnt/data -k "$PWD" -c listen_addresses= -c shared_buffers=16MB \
    -c min_wal_size=16MB -c max_wal_size=32MB -c restart_after_crash=off -c recovery_init_sync_method=syncfs \
    -c log_line_prefix='%n '
