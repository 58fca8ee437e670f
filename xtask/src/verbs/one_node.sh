# Tests what depends on the kernel, here the distribution's: cgroup v2 only, no PR_GET_AUXV, FUSE that does not resend.
# $SSI is set.
set -eux
export SSI_DIR=/tmp/alone
trap '[ $? = 0 ] || { tail -n 15 /tmp/alone/*.log; ps -eLo pid,stat,wchan:25,comm | grep -v " [IS]  *\(worker\|smpboot\|rescuer\)"; }' EXIT
"$SSI" cluster init --address 127.0.0.1 --name alone --no-encrypted-rdma
"$SSI" node start &
keeper=$!
until "$SSI" nodes 2> /dev/null | grep ' UP '; do sleep 1; done
grep 'using TCP: .*encrypted_rdma = true' /tmp/alone/ssid.log
"$SSI" fabric status | grep 'RDMA off: .*encrypted_rdma = true'
"$SSI" doctor | grep 'remedy: .*encrypted_rdma = true'
"$SSI" shell -- sh -ec 'ps -e > /ssi/processes; grep ssi-init /ssi/processes'

# shellcheck disable=SC2016 # the view's shell expands it
"$SSI" shell --memory 32M --cpus 1.5 --processes 4 -- sh -ec '
    takes() { dd if=/dev/zero of=/dev/null bs=$1 count=1; }
    takes 8M
    takes 64M || killed=$?
    [ "$killed" = 137 ]
    grep "150000 100000" "/sys/fs/cgroup$(cut -d: -f3 /proc/self/cgroup)/cpu.max"
    ! sh -c "for i in 1 2 3 4; do sleep 5 > /dev/null 2>&1 & done"'

# Kill the data daemon under a writer that nearly always has a request in flight.
mkfifo /tmp/writes
"$SSI" shell -- sh -ec 'until [ -e /tmp/enough ]; do echo line >> /ssi/log; echo; done' > /tmp/writes &
writer=$!
exec 4< /tmp/writes
read -r _ <&4
kill -KILL "$(pgrep -P "$keeper" -x ssid-data)"
touch /tmp/enough
wait "$writer"
"$SSI" node stop

# An ordinary user starts a local cluster, although before Linux 6.14 only root may write pid_max.
export SSI_DIR=/tmp/ordinary
chmod 666 /dev/fuse
mkdir /tmp/bin
# The build directory may be closed to other users.
for name in ssi ssi-quick; do touch /tmp/bin/$name; mount --bind "${SSI%/*}/$name" /tmp/bin/$name; done
cd /tmp
as_user() { setpriv --reuid 4321 --regid 4321 --clear-groups /tmp/bin/ssi "$@"; }
echo 30000 > /proc/sys/kernel/pid_max
as_user cluster up -n 1 2>&1 | grep 'sysctl kernel.pid_max'
echo 4194304 > /proc/sys/kernel/pid_max
as_user cluster up -n 1
as_user shell -- sh -ec 'echo mine > /ssi/file; grep mine /ssi/file; [ $$ -ge 16384 ]'
as_user cluster down
