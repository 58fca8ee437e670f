# `save` starts a node, and saves a process and a job of two ranks. `resume` continues them, saves them once more, and
# lets them end. $BUILT, $MODULES, $PROGRAM and $RINGS are set.
set -eu

# True once each of the files has at least three more lines than it has now.
grows() {
    for file; do
        local least=$(($(wc -l < "$file") + 3))
        until (($(wc -l < "$file") >= least)); do
            [ "$(jobs -r | wc -l)" = 2 ]
            sleep 0.2
        done
    done
}

start_job() {
    ssirun --checkpoint saved -n 2 --oversubscribe -l "$PROGRAM" >> job.out &
    launcher=$!
}

save_both() {
    grows single.out job.out
    ssi checkpoint "$(cat pid)" /ssi/image --kill
    ssi job save "$(ssi jobs | awk 'NR == 2 { print $1 }')"
    wait $launcher || [ $? = 75 ]
    wait
}

restart_both() {
    ssi restart /ssi/image &
    restarted=$!
    start_job
}

# Kernels differ in how they map an io_uring, so each saves and restarts a process that has some.
restart_rings() {
    local pid code=0
    coproc { exec "$RINGS"; }
    read -r pid <&"${COPROC[0]}"
    ssi checkpoint "$pid" /ssi/rings --kill
    wait
    echo | ssi restart /ssi/rings || code=$?
    [ $code = 7 ]
}

case $1 in
view-save)
    restart_rings
    touch single.out job.out
    "$PROGRAM" >> single.out &
    echo $! > pid
    start_job
    save_both
    ;;
view-resume)
    restart_both
    save_both
    restart_both
    grows single.out job.out
    touch stop
    wait $restarted
    wait $launcher
    for numbers in "$(cat single.out)" "$(sed -n 's/^.0. //p' job.out)" "$(sed -n 's/^.1. //p' job.out)"; do
        [ "$numbers" = "$(seq "$(wc -l <<< "$numbers")")" ]
    done
    # The two kernels lay out its queues differently.
    refusal=$(ssi restart /ssi/rings 2>&1 < /dev/null) && exit 1
    [[ $refusal = *"use the earlier kernel"* ]]
    restart_rings
    ;;
*)
    export PATH=$BUILT:$PATH SSI_DIR=/tmp/disk/node
    trap '[ $? = 0 ] || tail -n 15 $SSI_DIR/*.log' EXIT
    modprobe -d "$MODULES" -a virtio_blk crc32c_generic ext4 vxlan unix_diag
    mkdir /tmp/disk
    [ "$1" = resume ] || mkfs.ext4 -q /dev/vda
    mount -o noinit_itable /dev/vda /tmp/disk
    [ "$1" = resume ] || ssi cluster init --address 127.0.0.1 --name updated > /dev/null
    ssi node start &
    until ssi fs df &> /dev/null; do sleep 1; done
    # The process needs a pid that is free after the reboot too.
    [ "$1" = resume ] || ssi shell -- sh -c 'for _ in $(seq 400); do (:); done'
    ssi shell -- sh -c 'cd /ssi && exec bash "$@"' - "$0" "view-$1"
    ssi node stop
    sync
    echo "$1 has worked under Linux $(uname -r), after $SECONDS s"
    ;;
esac
