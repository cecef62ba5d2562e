#!/usr/bin/env bash
# machine.sh FOLDER NAME ORACLES: the first process of a machine of machines.py. All its mounts are private. It prints
# "up", and ends with its standard input.
set -euo pipefail
folder=$1 name=$2 oracles=$3
(($$ == 1)) || { echo "machine.sh needs a new PID namespace" >&2 && exit 1; }

# /sys shows this machine's links and cgroups.
umount --lazy /sys
mount -t sysfs -o ro sysfs /sys
mapfile -t hierarchies < <(awk -F: '$2 != "" { print $2 }' /proc/self/cgroup)
if ((${#hierarchies[@]} == 0)); then mount -t cgroup2 none /sys/fs/cgroup; else mount -t tmpfs none /sys/fs/cgroup; fi
for hierarchy in "${hierarchies[@]}"; do
  mount --mkdir -t cgroup -o "$hierarchy" none "/sys/fs/cgroup/${hierarchy#name=}"
done

# Of the kernel's settings, only those of this network namespace can be written.
for path in /proc/sys /proc/sys/net; do mount --bind $path $path; done
mount -o remount,bind,ro /proc/sys

mount -t tmpfs none /run
mkdir -p "$folder"/{etc,usr}{,.work} "$folder"/{lib,log}
mount -t overlay -o "lowerdir=/etc,upperdir=$folder/etc,workdir=$folder/etc.work" none /etc
mount -t overlay -o "lowerdir=$oracles/container-runtime:/usr,upperdir=$folder/usr,workdir=$folder/usr.work" none /usr
mount --bind "$folder/lib" /var/lib
mount --bind "$folder/log" /var/log
# As with systemd: a mount of the node that is not private would show here.
mount --make-rshared /

rm -f /etc/{resolv.conf,hosts} /usr/local/bin/{kubelet,kube-proxy}
echo "nameserver 127.0.0.1" >/etc/resolv.conf
echo "127.0.0.1 localhost $name" >/etc/hosts
# The node mounts /proc anew. If it failed to protect it, these programs would change the real machine.
for program in kubelet kube-proxy; do
  install /dev/stdin /usr/local/bin/$program <<END
#!/bin/bash
[ "\$1" = --version ] || [ ! -w /proc/sys/vm/swappiness ] || { echo "/proc/sys is writable"; exit 1; }
exec "$oracles/kubelet-1.34.3/$program" "\$@"
END
done
hostname "$name"
ip link set lo up
echo 1 >/proc/sys/net/ipv4/ip_forward
echo up
cat <&0 &
wait $!
