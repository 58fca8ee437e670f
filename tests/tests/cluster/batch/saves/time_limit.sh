ssi job config --kill-delay 1
touch block
id=$($submit -l walltime=20 script)
await "grep -qs 'cannot be saved' err"
rm block
shows 'run 0 started blocked run 1'
touch go
ended $id 0
shows 'run 0 started blocked run 1 finished'
