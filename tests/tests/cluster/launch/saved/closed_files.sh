# Saves a job or a process, as $1 says, right after it has written and closed 20 files in /ssi/$1.
# They are on another disk than the image and the output, whose syncs would take them along.
mkdir /ssi/$1
ssi fs setstripe --copies 1 -c 1 -i 3 /ssi/$1 && ssi fs setstripe --copies 1 -c 1 -i 2 . || fail "the layouts"
writer='$| = 1; for (1..20) { open FILE, ">", "$ARGV[0]/$_"; print FILE "x" x 100000; close FILE }
    print "closed\n"; sleep'
if [ $1 = job ]; then
    start -H node1 perl -e "$writer" /ssi/$1
    progress 1
    save
else
    perl -e "$writer" /ssi/$1 >>out 2>>err &
    await 'grep -qs closed out'
    ssi checkpoint $! image --kill || fail "not saved"
fi
