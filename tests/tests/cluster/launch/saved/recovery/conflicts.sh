# After the death of ssirun, other writers' changes refuse the recovery until they are kept or moved away.
launch -n 2 -H node1,node2 &
save_and_go_on
kill_launcher $!
echo mine >>run/rank0/large
echo mine >run/rank1/step3
echo mine >run/rank1/step6/other
before=$(digest run)
launch -n 2 && fail "the job has run"
for path in rank0/large rank1/step3 rank1/step6; do
    grep -q "^  \"/ssi/run/$path\": " err || fail "$path is not listed"
done
[ $(grep -c '^  "' err) = 3 ] && [ "$before" = "$(digest run)" ] || fail "the refusal"
cp -a saved copy
launch -n 2 --checkpoint ../copy --resume-copy && fail "the copy has run"
grep -q "is a copy or has lost files" err || fail "the copy"
mv run/rank1/step3 run/rank1/step6/other .
touch watch/hold3
launch -n 2 --keep rank0/large &
await 'grep -q "gone back to its last save" err'
[ "$(tail -qn 1 run/rank0/large step3 other | xargs)" = "mine mine mine" ] || fail "another's work is lost"
rm watch/hold*
wait $! || fail "exit code $?"
diff <(digest plain/run/rank1) <(digest run/rank1) || fail "the files differ"
