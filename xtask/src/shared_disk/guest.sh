# Sets up machine $NUMBER, then runs the jobs whose names arrive on its second serial port.
set -eu
export PATH=$BUILT:$TOOLS/sbin:$TOOLS/usr/sbin:$PATH:/tmp/lab
export LD_LIBRARY_PATH=$TOOLS/lib/x86_64-linux-gnu:$TOOLS/usr/lib/x86_64-linux-gnu
export MODPROBE_OPTIONS="-d $MODULES" SSI_DIR=/tmp/node LVM_SYSTEM_DIR=/tmp/lvm
# This kernel is older than 6.19, so one machine pretends that its nodes withdraw after a disk error.
[ "$NUMBER" != 1 ] || export SSI_TEST_GFS2_WITHDRAWS=1

# As systemd does.
mount --make-rshared /
mkdir -p /tmp/lab /tmp/gfs /run/lock $SSI_DIR $LVM_SYSTEM_DIR
mount -t 9p -o trans=virtio,version=9p2000.L lab /tmp/lab
modprobe -a virtio_blk crc32c_generic ext4
mount -t ext4 -o noinit_itable /dev/vdb $SSI_DIR
rm -rf $SSI_DIR/lost+found
ip address add "10.79.0.$NUMBER/24" dev eth0
ip link set eth0 up
# There is no udev.
cat > $LVM_SYSTEM_DIR/lvm.conf << END
global { use_lvmlockd = 1 }
devices { obtain_device_list_from_udev = 0 }
activation { udev_sync = 0 udev_rules = 0 monitoring = 0 }
END

set +e
exec < /dev/ttyS1
: > "/tmp/lab/$NUMBER.ready"
while read -r job; do
    job=/tmp/lab/$job
    { bash -e "$job/script" > "$job/output" 2>&1 < /dev/null; echo $? > "$job/code"; } &
done
