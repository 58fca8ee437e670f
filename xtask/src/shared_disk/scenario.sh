# LVM and GFS2 on three machines, through restarts of daemons and the loss of a machine.
ALL='1 2 3'
if [ "$VOTERS" = 1 ]; then VICTIM=3 SURVIVORS='1 2'; else VICTIM=1 SURVIVORS='2 3'; fi
MOUNT='mount -t gfs2 -o errors=panic /dev/san/gfs /tmp/gfs'
LOCKED='locked by other host'

cluster $ALL
# dlm_controld opens this device.
must 1 'modprobe dlm; : < /dev/dlm-monitor; timeout 10 ssi gfs2 enable || :'
eventually 1 '{ ssi doctor || :; } | grep "dlm_controld has run"'
must 1 'ssi gfs2 disable; modprobe -r gfs2 dlm'
passed "a kernel on which dlm_controld has run is not reported as ready"

must "$ALL" 'ssi lvm enable; ssi gfs2 enable'
must 1 'vgcreate --shared san /dev/vda'
must '2 3' 'vgchange --lockstart'
# lvmlockd does not queue: a command gives up if the group stays locked for a few seconds.
must "$ALL" 'for n in 1 2 3 4; do
    until lvcreate -y -an -Zn -L 8M -n "v$NUMBER$n" san 2> /tmp/error; do grep "held by other host" /tmp/error; done
done'
for machine in $ALL; do expect "$machine" 'vgck san; echo $(vgs --noheadings -o lv_count,vg_free_count san)' '12 487'; done
passed "logical volumes are created concurrently, and vgck is clean"

must 1 'lvchange -aey san/v11'
refused 2 'lvchange -aey san/v11' "$LOCKED"
refused 3 'lvchange -asy san/v11' "$LOCKED"
refused 1 'ssi lvm disable' 'deactivate its logical volumes'
passed "an exclusive activation excludes"

must 1 'kill -KILL $(< /run/lvmlockd.pid)'
refused 2 'lvchange -aey san/v11' "$LOCKED"
eventually 1 'lvmlockctl --info | grep "LK LV ex"'
must 1 'ssi lvm enable; lvchange -an san/v11'
must 2 'lvchange -aey san/v11'
passed "a restarted lvmlockd adopts its locks"

must 3 'lvchange -aey san/v31; lvmlockctl --drop san'
eventually 3 '! lvmlockctl --info | grep lvm_san'
refused 1 'lvchange -aey san/v31' "$LOCKED"
must 3 'vgchange --lockstart; lvchange -an san/v31'
eventually 1 'lvchange -aey san/v31'
passed "an active volume stays locked when its lockspace is dropped"

must 1 'lvcreate -y -asy -L 256M -n gfs san; mkfs.gfs2 -O -K -p lock_dlm -t ssi:data -j 3 -J 8 /dev/san/gfs'
must '2 3' 'lvchange -asy san/gfs'
refused 1 'mount -t gfs2 /dev/san/gfs /tmp/gfs' 'mount:'
must 1 'grep "mount with -o errors=panic" /tmp/node/ssid.log; test ! -e /sys/kernel/config/dlm/cluster/spaces/lvm_ssi-features'
must 2 'mount -t gfs2 /dev/san/gfs /tmp/gfs; umount /tmp/gfs'
passed "only a kernel whose nodes withdraw needs errors=panic"

must "$ALL" "$MOUNT"
must "$ALL" 'lock count /tmp/gfs/counter 20'
expect 1 'cat /tmp/gfs/counter' 60
refused 2 'ssi node stop' 'GFS2 is mounted'
passed "three machines count under an fcntl lock on GFS2"

must $VICTIM 'lock hold /tmp/gfs/held > /tmp/holder &'
eventually $VICTIM 'grep held /tmp/holder'
expect 2 'timeout 3 lock hold /tmp/gfs/held || echo $?' 124
must "$ALL" 'lock count /tmp/gfs/counter 40' &
counting=$!
eventually $VICTIM '[ $(< /tmp/gfs/counter) -gt 60 ]'
for machine in $ALL; do kill_ssid "$machine"; eventually "$machine" 'ssi gfs2 status | grep ready'; done
wait $counting
expect 2 'cat /tmp/gfs/counter; lock try /tmp/gfs/held' $'180\nbusy busy'
must 2 'kill -STOP $(< /tmp/node/lock)'
kill_ssid 2
must 2 'umount /tmp/gfs &
    until dmesg | grep "leaving the lockspace"; do sleep 0.2; done
    kill -CONT $(< /tmp/node/lock); wait $!'
must 2 "$MOUNT"
passed "locks and an unmount survive restarts of ssid"

touch "$LAB/no-fencing"
must 2 'kill -KILL $(pgrep -x -P "$(< /tmp/node/lock)" ssi-init)'
eventually 2 'ssi lvm status | grep ready && ! lvmlockctl --info | grep "LK LV"'
refused $VICTIM 'lvchange -aey san/v11' "$LOCKED"
must 2 'lock count /tmp/gfs/counter 1; lvchange -an san/v11'
eventually $VICTIM 'lvchange -aey san/v11'
passed "a machine that rejoins unfenced keeps its volumes and its mount"

must $VICTIM 'mkdir /tmp/gfs/records
    for ((n = 1; ; n++)); do
        echo $n > /tmp/gfs/records/$n; sync /tmp/gfs/records/$n /tmp/gfs/records; echo $n >> /tmp/lab/synced
    done &'
await grep -qsx 20 "$LAB/synced"
must "$SURVIVORS" 'dmesg --clear'
power_off $VICTIM
eventually 2 'ssi gfs2 status | grep "data .*fencing"'
refused 2 'ssi doctor' "node$VICTIM keeps its locks"
refused 2 'lvchange -aey san/v11' "$LOCKED"
refused 2 'ssi gfs2 confirm-off node2' 'node2 is running'
must "$SURVIVORS" '! dmesg | grep "remove member"'
passed "a failed machine keeps its locks until it is fenced"

rm "$LAB/no-fencing"
must "$SURVIVORS" 'lock count /tmp/gfs/counter 10; for n in $(< /tmp/lab/synced); do [ "$(< /tmp/gfs/records/$n)" = $n ]; done'
expect 2 'cat /tmp/gfs/counter; lock try /tmp/gfs/held' $'201\nfree free'
must 2 'ssi nodes | grep FENCED; lvchange -aey san/v11'
passed "the others go on with all $(wc -l < "$LAB/synced") synced records"

return_and_count() {
    power_on $VICTIM
    start_node $VICTIM
    eventually $VICTIM 'ssi lvm status | grep ready'
    must $VICTIM "lvchange -asy san/gfs; $MOUNT; lock count /tmp/gfs/counter 1"
}
return_and_count
touch "$LAB/no-fencing"
power_off $VICTIM
eventually 2 "ssi gfs2 confirm-off node$VICTIM"
expect 2 'cat /tmp/gfs/counter' 202
passed "the administrator can stand in for a fencing agent"

return_and_count
expect 2 'cat /tmp/gfs/counter' 203
must "$ALL" 'umount /tmp/gfs'
must $VICTIM 'fsck.gfs2 -n /dev/san/gfs'
passed "the machine returns, and fsck is clean"

must "$ALL" 'vgchange -an san'
refused 1 'vgremove -y san' 'not stopped on other hosts'
must '2 3' 'vgchange --lockstop san'
must 1 'vgremove -y san'
must '1 2' 'ssi lvm disable; ssi gfs2 disable'
must 3 'ssi node stop'
must "$ALL" 'test ! -e /sys/kernel/config/dlm/cluster; ! pgrep -x "lvmlockd|sleep"'
passed "vgremove waits for the other nodes, and nothing is left running"
