# Four jobs have each removed files, and recover at once. The quota has room for one of the files.
mkdir project
ssi fs quota set --dir project
run() {
    exec ssirun --checkpoint saved$1 --every 1h sh -c "[ -e second ] && exit; rm project/$1*; exec sleep 1000"
}
for job in 1 2 3 4; do
    head -c 4M /dev/urandom >project/$job
    # A file of another group is charged apart. Only root has a second group.
    [ -z "$as" ] || install -g 1 project/$job project/$job.other
    ssi fs sync
    run $job &
    await '[ -z "$(ls project)" ]'
    kill -KILL $!
done
wait
touch second
ssi fs quota set --dir project --bytes 6M
for job in 1 2 3 4; do run $job & done
wait
[ $(ls project | wc -l) = 1 ] || fail "these have returned: $(ls project)"
