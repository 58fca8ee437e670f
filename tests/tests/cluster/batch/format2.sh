# The jobs in format2.tar.gz. It holds queue/ of each node of a local cluster of three nodes of commit ad6680d, in which this
# ran on node 1 while `ssi wikid` was the scheduler.
set -e
cd /
submit() { env -i PATH=/run/ssi/bin:/usr/bin:/bin HOME=/ ssi job submit "$@" -; }
echo 'echo "$PBS_JOBID $PBS_JOBNAME $TINT $PBS_NP $PBS_WALLTIME"' | submit -N early -v TINT=red -l nodes=2,walltime=1:00 -o /ssi/early -j oe
# Enough bytes for a snapshot.
for _ in $(seq 36); do
    ssi job kill "$(yes '#' | head -c 500000 | submit -N filler)"
done
echo 'echo "$PBS_JOBID"' | submit -N late -o /ssi/late -j oe
