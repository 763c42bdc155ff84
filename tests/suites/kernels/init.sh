#!/busybox sh
# shellcheck shell=dash
# The first process of a guest. It makes the host's files its root, read-only, and mounts the disk at /run/disk. Then it
# runs the script that the kernel's command line names in SCRIPT, with the second serial port as its output.
set -eu
/busybox mkdir /tools /host
/busybox --install -s /tools
export PATH=/tools:/bin
for module in /*.ko; do insmod "$module"; done

mount -t 9p -o ro,trans=virtio,version=9p2000.L,cache=loose,msize=262144 host /host
for pair in proc:proc sysfs:sys cgroup2:sys/fs/cgroup devtmpfs:dev tmpfs:run; do
    mount -t "${pair%:*}" none "/host/${pair#*:}"
done
mkdir /host/run/disk /host/dev/shm
mount -t tmpfs none /host/dev/shm
mount -t ext4 -o noinit_itable /host/dev/vda /host/run/disk
ip link set lo up

# When the script ends, the kernel panics, and QEMU ends.
exec switch_root /host /bin/sh "${SCRIPT:?}" < /host/dev/null > /host/dev/ttyS1 2>&1
