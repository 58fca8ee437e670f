# A quota stops a recovery in the middle of a file. Later attempts say so, and do not keep that file.
as=
mkdir project
ssi fs quota set --dir project
head -c 8M /dev/urandom >project/cut
sum=$(cksum <project/cut)
script='[ -e second ] && exit; : >project/cut; echo; exec sleep 1000'
run() {
    ssirun --checkpoint saved --every 1h "$@" sh -c "$script"
}
start --every 1h sh -c "$script"
progress 1
kill -KILL $launcher
wait
touch second
ssi fs quota set --dir project --bytes 3M
refused 1 "quota exceeded" run
ssi fs quota set --dir project --bytes 0
refused 1 'cut": only a part of its old data is back' "run --keep project/cut"
refused 1 "only some changes" "run --keep project"
refused 0 "gone back to its start" run
[ "$(cksum <project/cut)" = "$sum" ] || fail "the file differs"
