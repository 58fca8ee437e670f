# A directory is not renamed back while it has a file that another program has put there under its new name.
as=
mkdir -p work/a/b undisturbed/a
job=(--every 1h sh -c '[ -e second ] && exit; mv work done; touch done/own done/a/b/own
    mv undisturbed away; mv away undisturbed; echo; exec sleep 1000')
start "${job[@]}"
progress 1
kill -KILL $launcher
wait
touch second
touch undisturbed/a/report
for report in done/report done/a/b/report; do
    for put in 'echo mine >' 'ln second' 'touch new; mv new'; do
        onnode 2 sh -c "cd /ssi; $put $report"
        refused 1 'done": the job has renamed this directory' 'ssirun --checkpoint saved "${job[@]}"'
        [ -e done/own ] && rm $report || fail "the refusal has changed files"
    done
done
refused 0 "gone back to its start" 'ssirun --checkpoint saved "${job[@]}"'
rmdir -p work/a/b && rm undisturbed/a/report || fail "the directory is not as it was"
