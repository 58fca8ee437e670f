# In namespaces of its own: copies the system $1 into a tmpfs at $2, installs the older RPM $3 there, and upgrades it to $4.
exec 3< "$3" 4< "$4"
mount -t tmpfs -o mode=755 tmpfs "$2"
cp -a "$1/." "$2"
cd "$2"
cat <&3 > root/older.rpm
cat <&4 > root/ssi.rpm
exec 3<&- 4<&-
mount -t proc proc proc
mount --rbind /sys sys
mount --rbind /dev dev
pivot_root . mnt
umount -l /mnt
export PATH=/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin HOME=/root
unset SSI_DIR TMPDIR

# systemd does not run here, so a stand-in notes what the package's scripts ask of it. rpm gives them a PATH of its own.
mkdir -p /run/systemd/system
# shellcheck disable=SC2016 # the stand-in expands it
printf '#!/bin/sh\necho "$*" >> /root/calls\n' > /bin/systemctl

rpm --nodeps --install /root/older.rpm
rpm --nodeps --upgrade /root/ssi.rpm
test ! -e /usr/share/ssi/obsolete
[ "$(sort -u /root/calls)" = daemon-reload ]
rpm --nodeps --verify ssi
rpm --query --requires ssi | grep -x 'glibc >= 2\.[0-9]*'
rpm --query --configfiles ssi | grep -x /etc/logrotate.d/ssi
grep -x 'ExecStart=/usr/bin/ssi node start' /usr/lib/systemd/system/ssi.service

ssi cluster up --nodes 2 --failure-timeout 15s
[ "$(ssirun -ppn 1 hostname | sort | xargs)" = 'node1 node2' ]
ssi cluster down

rpm --query --list ssi > /root/files
rpm --nodeps --erase ssi
grep 'disable --now .*ssi.service' /root/calls
while read -r file; do if [ -e "$file" ] || [ -L "$file" ]; then exit 1; fi; done < /root/files
