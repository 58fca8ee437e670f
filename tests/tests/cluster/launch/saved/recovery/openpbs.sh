# The job gets the variables that OpenPBS sets. Its first run loses node 3, which the test kills. The script is then
# submitted again, and that job is killed and requeued under its id.
allocate() {
    export PBS_JOBID=$1.server PBS_NODEFILE=/ssi/nodes PBS_ENVIRONMENT=PBS_BATCH
    printf 'node%s\n' $2 $3 >nodes
    chmod 644 nodes
}
allocate 1 2 3
echo | launch --stdin none
[ $? = 75 ] && [ -d run/rank0/step3 ] && [ $(wc -l <run/out) = 3 ] || fail "the job is not back at its save"
allocate 2 1 2
launch --stdin none &
reach 6 2
kill_launcher $!
allocate 2 2 1
launch --stdin none &
reach 6 3
rm watch/hold6
wait $! || fail "exit code $?"
check_result '4 5 6'
