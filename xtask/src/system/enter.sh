# enter.sh SYSTEM CLONE TARGET TOOLCHAIN COMMAND...: runs a command in SYSTEM/root. It needs its own mount namespace.
set -eu
system=$1 root=$1/root clone=$2 target=$3 toolchain=$4
shift 4
umask 022
export CARGO_HOME="${CARGO_HOME:-$HOME/.cargo}"

# The system shares the host's network, so no package may start a service.
printf '#!/bin/sh\nexit 101\n' > "$root/usr/sbin/policy-rc.d"
chmod 755 "$root/usr/sbin/policy-rc.d"
# Syncs would take most of the time of an installation.
echo force-unsafe-io > "$root/etc/dpkg/dpkg.cfg.d/ssi"
cp -L --remove-destination /etc/hosts /etc/resolv.conf "$root/etc"
ln -sf ../proc/self/mounts "$root/etc/mtab"

mount --bind "$root" "$root"
for directory in dev proc sys; do mount --rbind "/$directory" "$root/$directory"; done
mount -t tmpfs -o mode=755 tmpfs "$root/run"
# Debian 13 has /tmp in memory.
mount -t tmpfs -o nosuid,nodev tmpfs "$root/tmp"
for directory in "$clone" "$CARGO_HOME" "$toolchain"; do
    mkdir -p "$root$directory"
    mount --bind "$directory" "$root$directory"
done
mkdir -p "$system/target" "$root$target"
mount --bind "$system/target" "$root$target"
if [ -f "${SSL_CERT_FILE:-}" ]; then
    cp "$SSL_CERT_FILE" "$root/run/certificates"
    export SSL_CERT_FILE=/run/certificates
fi

# A process in a mere chroot may not create user namespaces.
export PATH="$toolchain/bin:/usr/sbin:/usr/bin:/sbin:/bin"
cd "$root"
mkdir run/host
pivot_root . run/host
umount -l /run/host
rmdir /run/host
cd "$clone"
unset TMPDIR
exec "$@"
