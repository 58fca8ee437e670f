# A job is saved under one ssi program, and is resumed and saved again under another.
job='while [ ! -e stop ]; do echo round $((count++)); sleep 0.1; done; echo done after $count rounds'
start -H node2 bash -c "count=0; $job"
progress 1
save
program=$(readlink -f /run/ssi/bin/ssi)
{ cat $program; echo newer; } >$1
chmod +x $1
onnode 3 mount --bind $1 $program || fail "cannot replace the program"
for _ in 1 2; do
    start -H node3 bash -c "count=0; $job"
    progress 1
    onnode 3 localview sh -c 'cat $(pgrep -f ^ssi-job-agent | sed "s,.*,/proc/&/maps,")' | grep -q saved/ssi-program- ||
        fail "the agent does not run the copy"
    save
done
touch stop
start -H node3 bash -c "count=0; $job"
ends_with 0
check_rounds
