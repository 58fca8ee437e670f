# A recovery puts back nothing that its user may no longer write, or has no quota for.
mkdir -m 777 project
$as sh -c 'head -c 4M /dev/urandom | tee project/removed >cut'
ssi fs sync
sum=$(cksum <cut)
run() {
    exec $as ssirun --checkpoint saved --every 1h \
        sh -c '[ -e second ] && exit; : >cut; rm project/removed; exec sleep 1000'
}
run &
await '[ ! -e project/removed ]'
kill -KILL $!
wait
touch second
chmod 755 project
refused 1 'project/removed": you may no longer change this name' run
[ ! -s cut ] || fail "the refusal has changed a file"
chmod 777 project
ssi fs quota set --user $($as id -u) --bytes 6M
refused 1 "quota exceeded" run
[ ! -e project/removed ] || fail "the file has returned beyond the quota"
ssi fs quota set --user $($as id -u) --bytes 20M
refused 0 "gone back to its start" run
[ "$(cksum <cut) $(cksum <project/removed)" = "$sum $sum" ] || fail "the files differ"
