id=$($submit script)
shows 'run 0 started'
ssi job save $id || fail "not saved"
ended $id 75
refused 1 '' "$submit -W block=true -- false"
# The job will not write to its first error file again.
rm err
touch go
$submit -e err2 -W block=true script || fail "not resumed: $(cat err2)"
shows 'run 0 started run 0 finished'
[ ! -e .out.ssi-keep ] || fail "the claim has stayed"

refused 255 '' "$submit -W block=true script"
shows 'run 0'
grep -q 'belongs to job 3.ssi' err || fail "the owner is not named"
