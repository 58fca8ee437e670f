# The rank has ended, and a process that it has left behind keeps the job from ending until the signal has come.
job='(while [ -e /proc/$$ ]; do sleep 0.05; done; echo alone; until [ -e go ]; do sleep 0.05; done; echo last) & exit 0'
start sh -c "$job"
progress 1
await "! kill $launcher || grep -q 'ranks have ended' err"
touch go
ends_with 0
start sh -c "$job"
ends_with 0
[ "$(xargs <out)" = 'alone last' ] || fail "wrong output"

# A batch system may kill the job long before its save is given up.
rm -r saved
start perl -MIO::Socket -e '$| = 1;
    @held = map IO::Socket::INET->new(@$_), [LocalPort, 7000, Listen, 1], ["127.0.0.1:7000"];
    print "ready\n"; sleep'
progress 1
kill $launcher
await "grep -q 'not accepted yet' err"
grep -q 'not saved yet' err || fail "the obstacle is named only when the save is given up"
kill -KILL $launcher
ends_with 137
