# The manual's lines requeue a Slurm job of the MPI program $1 three times. With --every as $2, it loses a keeper
# instead of being signalled.
# This host has no directory /ssi to mount on, so ssirun gets a root directory that has one.
cat >rooted <<'ROOTED'
set -e
mkdir -p $SSI_DIR/root; mount -t tmpfs root $SSI_DIR/root; mount --make-unbindable $SSI_DIR/root; cd $SSI_DIR/root
for entry in /*; do
    if [ -L $entry ]; then cp -P $entry .; elif [ -d $entry ]; then mkdir .$entry; mount --rbind $entry .$entry; fi
done
mkdir -p ssi old; mount --bind /media ssi; pivot_root . old; cd /ssi/work
exec ssirun "$@"
ROOTED
cat >script <<SCRIPT
#!/bin/bash
#SBATCH --requeue --open-mode=append --signal=B:USR1@300
export OMPI_MCA_mpi_yield_when_idle=1
echo run \${SLURM_RESTART_COUNT:-0}
PATH=\$PATH:/sbin unshare --mount bash rooted --checkpoint /ssi/work/run1 $2 $1 stop & job=\$!
trap 'kill \$job' USR1
wait \$job; code=\$?
[ \$code -le 128 ] || { wait \$job; code=\$?; }
[ \$code != 75 ] || exec scontrol requeue \$SLURM_JOB_ID
echo after \$code
SCRIPT
ssi() {
    (cd /; exec -a ssi ssirun "$@")
}
has_rounds() {
    grep -q ^after out 2>/dev/null && fail "the job has ended"
    sed -n "/^run $1/,\$p" out 2>/dev/null | grep -q ^round
}
id=$(sbatch --parsable -N 2 -n 2 -o out -e err script)
for run in 0 1 2; do
    await "has_rounds $run"
    if [ -z "$2" ]; then
        scancel --batch --signal=USR1 $id
    else
        ssi job save --continue $(job_id) || fail "the save"
        lines=$(wc -l <out)
        await '[ $(wc -l <out) -gt $lines ]'
        ssi shell -- sh -c "kill -KILL \$(pgrep -n -f 'job-keepe[r] $(job_id) ')" || fail "no keeper"
    fi
    # Slurm would keep a requeued job waiting for two minutes, and refuses one that starts in the same second.
    await "squeue -h -j $id -o %T%r | grep -q PENDINGBeginTime"
    scontrol update job=$id StartTime=now+3 ExcNodeList=node$((run + 1))
done
await 'has_rounds 3'
touch stop
await 'grep -q ^after out'
[ "$(grep ^after out)" = "after 0" ] || fail "the script has gone on after a save"
check_rounds
