ssi job config --kill-delay 1
echo 'echo run $SSI_RESTART_COUNT; echo $$ >launcher; exec ssirun --checkpoint saved ./solver' >script
id=$($submit -r y script)
shows 'run 0 started'
ssi job signal $id STOP
await 'ssi jobs | grep -q suspended'
kill -STOP $(cat launcher)
ssi job requeue $id
shows 'run 0 started run 1'
touch block
shows 'run 0 started run 1 blocked'
ssi job requeue --hold $id
await 'ssi jobs | grep -q held'
touch go
ssi job release $id
ended $id 0
shows 'run 0 started run 1 blocked run 2 started finished'
grep -q 'cannot be saved' err && grep -q 'starts afresh' err || fail "the loss is not reported"
