# Another program gets the space of a job's old data. The job is then refused its recovery.
as=
for name in removed emptied; do yes | dd of=$name bs=1M count=12 iflag=fullblock conv=fsync; done
job=(--every 1h sh -c 'rm removed; : >emptied; echo; exec sleep 1000')
start "${job[@]}"
progress 1
kill -KILL $launcher
wait
LC_ALL=C dd if=/dev/zero of=filler bs=1M conv=fsync 2>&1 | grep "No space" || fail "the stores are not full"
truncate -s 0 filler
refused 1 "its old data could not be kept" 'ssirun --checkpoint saved "${job[@]}"'
[ ! -e removed ] && [ ! -s emptied ] || fail "the refusal has changed files"
