# Boots $ROOT under systemd in a pid namespace, then installs and uses $DEB and $TARBALL there. $HEAT is an MPI program.
# shellcheck disable=SC2016 # the inner shells expand these
set -eux
mkdir /tmp/upper /tmp/work /tmp/root
mount -t overlay -o "lowerdir=$ROOT,upperdir=/tmp/upper,workdir=/tmp/work" overlay /tmp/root
cd /tmp/root
cp "$DEB" root/ssi.deb
cp "$TARBALL" root/ssi.tar.gz
cp "$HEAT" srv/heat
unshare --pid --fork --mount --uts sh -ec '
    mount -t proc proc proc; mount --rbind /sys sys; mount --rbind /dev dev
    pivot_root . mnt; umount -l /mnt
    exec env container=test /lib/systemd/systemd --unit=basic.target' &
until systemd=$(pgrep -P $! -x systemd); do kill -0 $!; sleep 1; done

cat > root/trial.sh << 'END'
until systemctl is-active basic.target; do sleep 1; done
dpkg -i /root/ssi.deb
test -f /usr/share/man/man1/ssirun.1 -a -f /usr/share/bash-completion/completions/ssi -a -x /sbin/mount.ssi
test -s /usr/share/doc/ssi/copyright
dpkg -s ssi | grep '^Maintainer: .* <.*@.*>$'
dpkg -s ssi | grep '^Conflicts: .*python3-migrate'
ldconfig -p | grep libssi.so.1
systemd-analyze verify --man=no ssi.service ssi-monitor.service
ssi cluster init --address 127.0.0.1 --name packaged
systemctl enable --now ssi ssi-monitor
until ssi shell -- ls /ssi; do sleep 1; done
ssi doctor
/srv/heat -g 40x40 /srv/plate.pgm
ssirun -n 2 --wdir /ssi /srv/heat -s 3 /srv/plate.pgm | grep -o 'checksum [0-9a-f]*' > /srv/checksum
ssi shell -- sh -c 'echo kept > /ssi/file'

# A job with limits of its own stays within the unit's.
systemctl set-property --runtime ssi MemoryMax=400M
ssirun --memory 1G grep '/ssi.service/ssi/' /proc/self/cgroup
ssirun --memory 1G dd if=/dev/zero of=/dev/null bs=600M count=1 || killed=$?
[ "$killed" = 137 ]

# An upgrade and a reload under a running job.
ssirun -n 2 sh -c 'touch /srv/started; until [ -e /srv/reloaded ]; do sleep 1; done; cat /ssi/file' > /srv/job &
job=$!
until [ -e /srv/started ]; do sleep 1; done
dpkg -i /root/ssi.deb
readlink "/proc/$(pgrep -x ssid)/exe" | grep deleted
systemctl reload ssi
for daemon in ssid ssid-data; do [ "$(readlink "/proc/$(pgrep -x $daemon)/exe")" = /usr/bin/ssi ]; done
touch /srv/reloaded
wait $job
[ "$(grep -c kept /srv/job)" = 2 ]

until bash -c 'exec 5<> /dev/tcp/127.0.0.1/7190; printf "GET /metrics HTTP/1.0\r\n\r\n" >&5; cat <&5' |
    grep 'ssi_node_state{node="packaged",state="UP"} 1'; do systemctl is-active ssi-monitor; sleep 1; done
logrotate --force /etc/logrotate.d/ssi
test -f /var/lib/ssi/ssid.log.1.gz

# Purging stops the node and keeps its data, which the tarball then serves.
dpkg --purge ssi
if pgrep ^ssi; then exit 1; fi
tar -xf /root/ssi.tar.gz -C /usr/local --strip-components=1
hash -r
systemctl daemon-reload
systemctl start ssi
until ssi shell -- ls /ssi; do sleep 1; done
ssi shell -- grep kept /ssi/file
systemctl stop ssi
[ "$(systemctl show --value -p Result ssi)" = success ]

# UCX would choose the machine's Soft-RoCE devices, on which it does not work.
export UCX_TLS=self,sm,tcp
ssi cluster up --nodes 2 --failure-timeout 15s
ssirun -ppn 1 --wdir /ssi /srv/heat -s 3 /srv/plate.pgm | grep -F -f /srv/checksum
ssi cluster down
END
nsenter -t "$systemd" --pid --mount --uts sh -eux /root/trial.sh
