# A script with children, input, temporary files and an unfinished line continues exactly.
# $1 is a command that changes the user.
as=$1 input=input
seq 3 >input
cat >job <<'JOB'
read -r first
mkdir -p /tmp/a/b; echo kept >/tmp/a/b/file; ln /tmp/a/b/file /tmp/hard; ln -s a/b /tmp/link; chmod 500 /tmp/a
# Only Linux 6.6 and later have such attributes in a tmpfs.
/usr/bin/python3 -c 'import os; os.setxattr("/tmp/hard", "user.a", b"b")' && touch /tmp/marked
exec 5>/dev/shm/removed 6</dev/shm/removed; rm /dev/shm/removed; echo gone >&5
exec 7>locked; flock 7; mkdir held; exec 8<held; flock 8
touch /tmp/early /tmp/gap{1,2,3}; mkdir /tmp/late; mv /tmp/early /tmp/late; rm /tmp/gap*
identity="$$ $(hostname) $(stat -c %i /tmp/hard /tmp/link /tmp/late /tmp/late/early)"
orphan=$(sleep 1000 >/dev/null 2>&1 & echo $!)
echo started
printf 'half of '
(until [ -e go ]; do sleep 0.1; done; echo piped) | cat >/tmp/piped
read -r second
[ "$identity" = "$$ $(hostname) $(stat -c %i /tmp/hard /tmp/link /tmp/late /tmp/late/early)" ] || exit 1
[ /tmp/hard -ef /tmp/link/file ] || exit 1
[ $(cut -d" " -f5 /proc/$orphan/stat) = $(cut -d" " -f5 /proc/$$/stat) ] && kill $orphan || exit 2
/usr/bin/python3 -c 'import os; assert os.getxattr("/tmp/hard", "user.a") == b"b"' || [ ! -e /tmp/marked ] || exit 3
flock -n locked true || flock -n held true && exit 4
grep -q "^monotonic.*-" /proc/self/timens_offsets || exit 5
echo a line $first $second $(cat /tmp/hard /tmp/piped - <&6) $(stat -c %a /tmp/a) $(grep CapPrm /proc/$$/status)
exit 7
JOB
start -l -H node2 bash job
progress 1
ps -e -o args | grep -qx 'bash job' || fail "ps lacks the rank"
refused 1 "another ssirun" "ssirun --checkpoint saved -l bash job"
refused 0 "can be saved" "ssi job save --check $(job_id)"
refused 0 "is saved in $PWD/saved" "ssi job save $(job_id)"
ends_with 75
ps -e -o args | grep -qx 'bash job' && fail "the rank still runs"

refused 1 "another command line" "$as ssirun --checkpoint saved -l bash job other"
cp out kept; : >out
refused 1 "out has changed" "$as ssirun --checkpoint saved -l bash job >>out"
cat kept >>out; cp -p job kept; echo >>job
refused 255 "job has changed" "$as ssirun --checkpoint saved -l bash job"
sed 's/exit 7/exit 8/' kept >job; touch -r kept job
refused 255 "job has changed" "$as ssirun --checkpoint saved -l bash job"
cp -p kept job

refused 255 "lock $PWD/locked again" "flock locked $as ssirun --checkpoint saved -l bash job"

touch go
start -l -H node3 bash job
ends_with 7
printf '[0] started\n[0] half of a line 1 2 kept piped gone 500 %s\n' "$($as grep CapPrm /proc/self/status | xargs)" |
    cmp - out || fail "wrong output"
refused 7 "has ended with code 7" "$as ssirun --checkpoint saved -l bash job"
