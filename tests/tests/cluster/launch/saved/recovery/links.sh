# Hard links decide nothing by chance, neither for --keep nor for a copy of the job's directory.
mkdir keep
for name in once linked keep/log; do echo old >$name; done
ln once keep/gone; rm keep/gone
ln keep/log backup
script='echo line; [ -e second ] && exit
    for name in once linked keep/log; do echo new >>$name; done; ln linked keep/snap; exec sleep 1000'
run() {
    exec ssirun --checkpoint saved --every 1h --keep keep -o keep/out "$@" sh -c "$script"
}
run &
await '[ -e keep/snap ] && [ -s keep/out ]'
kill -KILL $!
wait
touch second
cp -al saved copy
refused 1 'keep/snap": the job has moved or linked it' run
refused 0 "gone back to its start" "run --keep linked"
[ "$(cat once linked keep/log keep/out | xargs)" = "old old new old new line line" ] || fail "$(head once linked keep/*)"
refused 1 "is a copy" "run --checkpoint copy"
