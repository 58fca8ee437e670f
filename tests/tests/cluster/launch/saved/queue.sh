# A drain, the time limit and `ssi job requeue` save and requeue a batch job of the MPI program $1.
cat >script <<SCRIPT
echo run \$SSI_RESTART_COUNT on \$(sort -u \$PBS_NODEFILE)
ssirun --checkpoint piped true 2>&1 | grep -q "cut off" || exit
ssirun --checkpoint saved $1 stop
echo after \$?
SCRIPT
# True once the run with this number has printed a round.
has_rounds() {
    sed -n "/^run $1 /,\$p" out 2>/dev/null | grep -q ^round
}
id=$(ssi job submit -d . -o out -e err -l select=2:ncpus=1,place=scatter,walltime=$2 script)
await 'has_rounds 0'
node=$(sed -n 's/^run 0 on .* //p' out)
ssi node drain $node --migrate >drained 2>&1
grep -q 'is saved' drained || fail "$(cat drained)"
await 'has_rounds 1'
grep -q "^run 1 .*$node" out && fail "the job is on the drained node"
await 'has_rounds 2'
(exec -a qalter ssi -r y $id) && ssi job requeue $id || fail "cannot requeue"
await 'has_rounds 3'
touch stop
await 'grep -q ^after out'
[ "$(grep ^after out)" = "after 0" ] || fail "the script has gone on after a save"
check_rounds
