# A directory is not renamed back while it has a file that another program has put there under its new name.
as=
mkdir work
job=(--every 1h sh -c '[ -e second ] && exit; mv work done; touch done/own; echo; exec sleep 1000')
start "${job[@]}"
progress 1
kill -KILL $launcher
wait
touch second
for put in 'echo mine >done/report' 'ln second done/report' 'touch new; mv new done/report'; do
    onnode 2 sh -c "cd /ssi; $put"
    refused 1 'done": the job has renamed this directory' 'ssirun --checkpoint saved "${job[@]}"'
    [ -e done/own ] && rm done/report || fail "the refusal has changed files"
done
refused 0 "gone back to its start" 'ssirun --checkpoint saved "${job[@]}"'
rmdir work || fail "the directory is not as it was"
