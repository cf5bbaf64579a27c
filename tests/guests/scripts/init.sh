#!/busybox sh
# Process 1 in the initial RAM disk. The kernel command line sets $next to the program that takes over.
set -e
/busybox mkdir -p /bin /dev /proc /sys /root
/busybox --install -s /bin
mount -t devtmpfs dev /dev
mount -t proc proc /proc
mount -t sysfs sys /sys
for module in /modules/*.ko; do
    [ ! -e "$module" ] || insmod "$module"
done
for disk in /sys/block/vd*; do
    [ "$(cat "$disk/serial")" != root ] || mount -t ext4 "/dev/${disk##*/}" /root
done

# The agent is not part of the root image, so that it can change without a new image.
mount -t tmpfs -o mode=755 run /root/run
mkdir -p /root/run/agent /root/run/systemd/system/multi-user.target.wants
cp /agent /root/run/agent
cat > /root/run/systemd/system/agent.service <<END
[Unit]
After=multi-user.target
[Service]
ExecStart=/run/agent/agent
IgnoreSIGPIPE=no
END
ln -s ../agent.service /root/run/systemd/system/multi-user.target.wants
for dir in dev proc sys; do
    mount --move "/$dir" "/root/$dir"
done
exec switch_root /root "$next"
