# A job is saved while a program and another job, of the same user and node, wait for files whose only copy is lost.
# The test kills node 3, which has the files of /ssi/lone, once /ssi/ready exists.
writer='open FILE, ">", shift; select undef, undef, undef, 0.02 while syswrite FILE, "x" x 10000'
perl -e "$writer" /ssi/lone/program >/dev/null 2>&1 &
ssirun --checkpoint other -H node1 perl -e "$writer" /ssi/lone/job >/dev/null 2>&1 &
start -H node1 sh -c 'while :; do head -c 100000 /dev/zero >closed; echo step; sleep 0.1; done'
await '[ $(find /ssi/lone -type f -size +300k | wc -l) = 2 ]'
progress 1
touch /ssi/ready
await 'ssi nodes | grep -q DOWN'
lines=$(wc -l <out)
progress 3
save
