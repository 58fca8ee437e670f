echo 'ssirun --checkpoint first echo step && ssirun --checkpoint saved ./solver' >script
# Waits until the running job has printed this, behind any old output.
adds() {
    await "xargs 2>/dev/null <out | grep -qE '(^|job ${id//[!0-9]/}.ssi follows )$1\$'"
}

# Submits the script with these options, and has it saved.
run_and_save() {
    rm -rf first saved go
    id=$($submit "$@" script)
    await "ssi jobs | grep -q solver"
    adds 'step started'
    ssi job save $(ssi jobs | awk '/solver/ { print $1 }') || fail "not saved"
    ended "'$id'" '[1-9].*'
}

run_and_save -J 1
refused 1 '' "$submit -W block=true -J 2 script"
grep -qF 'belongs to job 1[1].ssi' err || fail "another subjob is not refused"
touch go
$submit -W block=true -J 1 script || fail "the same index is refused"
shows 'step started finished'

# Once its checkpoint is removed, a log is dropped by a job that succeeds, after a fresh start or without one.
run_and_save
run_and_save
touch go
$submit -W block=true script || fail "not resumed behind old output"
shows 'step started finished'
run_and_save
rm -r saved
$submit -W block=true -- echo plain
shows plain

run_and_save
mv saved moved
touch go
$submit -W block=true -- ssirun --checkpoint moved ./solver || fail "the moved job is not resumed"
sed -i '/^=>> PBS: the output above/d' out
shows 'step started finished'

rm -r first go
id=$($submit -r y script)
adds 'step started'
ssi job requeue --hold $id
await 'ssi jobs | grep -q held'
$submit -W block=true script && fail "a requeued job's directory is taken"
grep -q "belongs to job $id" err || fail "the owner is not named"
