# A save warns of a kept file that would refuse the resume. The highest descriptor that the limit allows is restored.
as=
mkdir keep
ulimit -n 256
job=(--every 1h --keep keep bash -c 'exec 5>keep/rewritten 7>>keep/appended 255>highest
    ls /proc/$$/fd >before; echo; until [ -e second ]; do sleep 0.1; done; ls /proc/$$/fd >after; echo last >&255')
start "${job[@]}"
progress 1
ssi job save --continue $(job_id) || fail "the save"
await 'grep -q "kept file ./ssi/keep/rewritten" err'
save
[ $(grep -c "kept file" err) = 1 ] || fail "the warnings"
touch second
start "${job[@]}"
ends_with 0
cmp before after && [ $(<highest) = last ] || fail "the descriptors differ"
