# Saves a job or a process, as $1 says, right after it has written and closed 20 files in /ssi/$1.
mkdir /ssi/$1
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
