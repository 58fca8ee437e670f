ssi job config --kill-delay 1
touch block
id=$($submit -l walltime=20 script)
await "grep -qs 'cannot be saved' err"
rm block
shows 'run 0 started blocked run 1'
touch go
ended $id 0
shows 'run 0 started blocked run 1 finished'

# A rerunnable job that can never be saved starts afresh once.
rm -r go saved out err
touch block
id=$($submit -r y -l walltime=15 script)
ended $id 124
shows 'run 0 started blocked run 1 started blocked'
[ $(grep -c 'run once more' err) = 1 ] && grep -q 'starts afresh' err || fail "the fresh start is not reported"
