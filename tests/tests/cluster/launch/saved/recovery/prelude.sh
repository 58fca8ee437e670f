# Helpers around worker.py, whose job runs in /ssi/run. /ssi/plain/run has the files of an uninterrupted one.
prepare() {
    umask 0
    for top in /ssi/plain /ssi; do
        mkdir -p $top/run $top/watch
        seq 200000 >$top/run/table
        touch $top/run/out
    done
    touch err watch/hold{3,6}
    (cd plain/run; $as ssirun -n 2 /usr/bin/python3 /ssi/worker.py >>out) || fail "the plain run"
}
launch() {
    umask 0
    (cd run; exec $as ssirun --checkpoint ../saved --every 1h --keep ../watch "$@" /usr/bin/python3 ../worker.py \
        >>out 2>>../err)
}
# Waits until both ranks have done step $1 for the $2th time.
reach() {
    await "[ \$(cat watch/[01] 2>/dev/null | grep -cx $1) = $((2 * $2)) ]"
}
launch_id() {
    ssi jobs | awk '/worker.py/ { print $1 }'
}
# Saves the job after step 3, and lets it get to step 6.
save_and_go_on() {
    reach 3 1
    ssi job save --continue ${1:-$(launch_id)} || fail "the save"
    rm watch/hold3
    reach 6 1
}
kill_launcher() {
    kill -KILL $(pgrep -P $1)
    wait $1
}
digest() {
    (cd $1; find . ! -name 'other*' -printf '%p %y %m %n %l\n' -type f -exec cksum {} + | sort)
}
# The files must be those of the plain run, and the steps $1 must have been repeated.
check_result() {
    diff <(digest plain/run) <(digest run) || fail "the files differ"
    [ "$(sort watch/0 | uniq -d | xargs)" = "$1" ] || fail "the steps were $(xargs <watch/0)"
    [ "$(ls saved | xargs)" = "ssi-job ssi-lock" ] || fail "left over: $(ls saved)"
}
