# The jobs in release-0.2.tar.gz. It holds queue/ of each node of a local cluster of three nodes of commit 7ca22e1, in
# which this ran on node 1.
set -e
cd /
submit() { env -i PATH=/run/ssi/bin:/usr/bin:/bin HOME=/ ssi job submit "$@" -; }
echo 'exit 7' | submit -W block=true -o /dev/null -j oe || true
ssi job config --kill-delay 33
echo 'echo "$PBS_JOBID $PBS_JOBNAME $TINT $PBS_NP $PBS_WALLTIME"' |
    submit -h -N early -v TINT=red -l select=2:mem=64mb,walltime=1:00 -o /ssi/early -j oe
echo 'echo "$PBS_ARRAY_INDEX"' | submit -J 1-5:2%2 -W depend=afterok:2 -o '/ssi/subjob.^array_index^' -j oe
# Enough bytes for a snapshot.
for _ in $(seq 36); do
    ssi job kill "$(yes '#' | head -c 500000 | submit -h -N filler)"
done
ssi job limit --jobs 5
echo 'echo "$PBS_JOBID"' | submit -N late -W depend=afterok:3,afternotok:1 -o /ssi/late -j oe
