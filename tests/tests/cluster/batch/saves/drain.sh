ssi job config --kill-delay 1
mkdir second
cat >script <<'SCRIPT'
echo run $SSI_RESTART_COUNT >>runs
ssirun -H node2 --checkpoint saved ./solver &
(cd second; ssirun -H node1 --checkpoint saved ../solver >>out) &
[ -e plain ] || ssirun -H node1 sh -c 'touch running; until [ -e plain ]; do sleep 0.1; done'
wait
SCRIPT
id=$($submit -l nodes=node1+node2 script)
shows started
await '[ -e running ] && grep -qs started second/out'
drain='ssi node drain 2 --migrate'
refused 1 'would lose work' "$drain"
touch plain second/block
await '! ssi jobs | grep -q "touch running" && grep -q blocked second/out'
refused 1 'second/scratch' "$drain"
grep -q 'is saved' err && fail "one launch is saved, although the other cannot be"

# This save passes the check, and fails at the commit. The first launch then waits for it.
rm second/block
mkdir second/saved/ssi-job.part
$drain
await "grep -q 'requeued once' err"
rmdir second/saved/ssi-job.part
ssi job save $id || fail "the second launch is gone"
touch go second/go
ssi node undrain 2
ended $id 0
[ "$(cat runs out second/out | xargs)" = 'run 0 run 1 started finished started blocked finished' ] ||
    fail "work is lost"
