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
$submit -W block=true -- echo plain
shows plain

# A checkpoint of release 0.3 has made no claim to the output.
$submit -W block=true -- ssi restart missing && fail "a missing image was restarted"
grep -qx plain out || fail "a restart has emptied output without a claim"
$submit -W block=true -- sh -c 'echo spare || ssi restart missing'
shows 'plain spare'
: >.out.ssi-keep
$submit -W block=true -- echo more
shows 'plain spare more'
