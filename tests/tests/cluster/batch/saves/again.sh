id=$($submit script)
shows 'run 0 started'
refused 1 '' "$submit -W block=true -- false"
ssi job save $id || fail "not saved"
ended $id 75
refused 1 '' "$submit -W block=true -- false"
# The job will not write to its first error file again.
rm err
touch go
$submit -e err2 -W block=true script || fail "not resumed: $(cat err2)"
shows 'run 0 started run 0 finished'

refused 1 '' "$submit -W block=true script"
grep -q finished out || fail "a refused job has emptied the output"
grep -q 'belongs to job 4.ssi' err || fail "the owner is not named"

chmod 604 out
$submit -W block=true -- echo plain
[ "$(cat out) $(stat -c %a out)" = 'plain 604' -a ! -e out.ssi-copy ] || fail "the job has ended before its log"

# A checkpoint of release 0.3 has made no claim to the output.
$submit -W block=true -- ssi restart missing && fail "a missing image was restarted"
grep -qx plain out || fail "a restart has emptied output without a claim"
$submit -W block=true -- sh -c 'echo spare || ssi restart missing'
shows 'plain spare'
: >.out.ssi-keep
$submit -W block=true -- echo more
shows 'plain spare more'

# Two jobs that write to one log lose no later line, whichever ends first.
for order in 'early late' 'late early'; do
    echo old >out
    echo /missing >.out.ssi-keep
    rm -f early late
    for name in early late; do
        $submit -W block=true -- sh -c "echo $name; until [ -e $name ]; do sleep 0.1; done; echo $name ends" &
        declare $name=$!
        await "grep -q $name out"
    done
    for name in $order; do touch $name && wait ${!name}; done
    shows "late ${order% *} ends ${order#* } ends"
done
