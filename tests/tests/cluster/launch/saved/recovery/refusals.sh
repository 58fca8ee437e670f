# What --every refuses. $elsewhere is a directory outside /ssi.
refused 2 "above zero" "ssirun --checkpoint a --every 0 true"
refused 1 "Read-only file system" "LC_ALL=C ssirun --checkpoint b --every 1h touch $elsewhere/file"
refused 0 "" "ssirun --checkpoint c --every 1h --keep $elsewhere touch $elsewhere/file /tmp/file"
refused 1 "must be on /ssi" "ssirun --checkpoint d --every 1h -o $elsewhere/file echo"
refused 1 "to be on /ssi" "ssirun --checkpoint $elsewhere/e --every 1h true"
mkdir single; ssi fs setstripe --copies 1 single
refused 1 "needs two copies" "ssirun --checkpoint single --every 1h true"
# A failure of the program is a result.
refused 3 "" "ssirun --checkpoint f --every 1h -H node1,node2 sh -c 'echo >>runs; exit 3'"
[ $(wc -l <runs) = 2 ] || fail "the job has run again"
start sh -c 'echo; exec sleep 1000'
progress 1
refused 1 "started with --every" "ssi job save --continue $(job_id)"
ssi job kill $(job_id)
ends_with 143
