#!/bin/busybox sh
# First process of a guest. pivot_root refuses to leave an initramfs, so the tree is mounted over itself first.
if [ ! -e /begun ]; then
    /bin/busybox touch /begun
    /bin/busybox mount -o bind / /mnt
    cd /mnt && /bin/busybox mount -o move . / && exec /bin/busybox chroot . /init
    echo "cannot mount the root over itself"
    /bin/busybox poweroff -f
fi
/bin/busybox --install -s /bin
# Programs copied from the host come before busybox's tools of the same name.
export PATH=/usr/sbin:/usr/bin:/sbin:/bin HOME=/root TERM=dumb
mount -t devtmpfs devtmpfs /dev
mkdir -p /dev/pts /dev/shm /dev/mqueue
mount -t proc proc /proc
mount -t sysfs sysfs /sys
mount -t devpts -o ptmxmode=0666 devpts /dev/pts
mount -t tmpfs -o mode=1777 tmpfs /dev/shm
mount -t mqueue mqueue /dev/mqueue
# Keeps kernel messages out of the console, which the tests parse.
dmesg -n 1
while read -r module; do
    insmod "/lib/m/$module.ko" || echo "cannot load the module $module"
done < /lib/m/order
mount -t cgroup2 cgroup2 /sys/fs/cgroup
# Images need a file system that supports id-mapped mounts, which the initramfs does not.
insmod /lib/m/brd.ko rd_nr=1 rd_size=1048576
# busybox makes only ext2, which cannot reserve space, and turns the direct writes of a loop device into buffered ones.
if [ -e /usr/sbin/mkfs.ext4 ]; then format='/usr/sbin/mkfs.ext4 -q'; else format=mke2fs; fi
# Programs keep their paths from the host, which may be below /tmp.
$format /dev/ram0 > /dev/null && mount -t ext4 /dev/ram0 /mnt && cp -a /tmp/. /mnt && mount -o move /mnt /tmp && chmod 1777 /tmp || echo "no disk in memory"
ip link set lo up
# Packets to containers have this source address.
ip addr add 192.0.2.1/24 dev dummy0
ip link set dummy0 up
hostname guest
# The emulated CPU has no source of randomness. A read makes the kernel collect some; a program that only polls would wait for ever.
head -c 1 /dev/random > /dev/null
# Debian's kernel blocks perf_event_open, but the tests check what the runtime blocks.
echo 1 > /proc/sys/kernel/perf_event_paranoid
sh /run/script < /dev/null
echo "the script has ended with $?"
# The host stops the machine when it has read that line. A power-off would drop what the serial port has not sent yet.
exec sleep 600
