# Saves the MPI program $1 at $2 random moments, and resumes it on other nodes each time.
# At most one save in a hundred may take over $3 seconds.
program=$1 saves=$2 limit=$3 slow=0
hosts=(node2:2,node3:1,node4:1 node4:2,node1:1,node2:1 node3:3,node1:1 node1:2,node4:1,node3:1)
RANDOM=65
# All nodes share the cores of one machine.
export OMPI_MCA_mpi_yield_when_idle=1
# The site's settings exclude the name that the job's interface has.
mkdir .openmpi; echo 'btl_tcp_if_exclude = lo,eth0' >.openmpi/mca-params.conf
export HOME=$PWD
for ((count = 0; count < saves; count++)); do
    start -H ${hosts[count % 4]} $program stop late
    # The first save comes before the late pairs have talked.
    progress $((1 + RANDOM % 3))
    sleep 0.0$((RANDOM % 100))
    began=$SECONDS
    save
    [ $((SECONDS - began)) -le $limit ] || slow=$((slow + 1))
    touch late
done
start -H node1:4 $program stop late
progress 2
flock -n count.0 true && fail "the lock is not held again"
touch stop
ends_with 0
check_rounds
[ $((100 * slow)) -le $saves ] || fail "$slow saves took over $limit s"
refused 0 "has ended with code 0" "ssirun --checkpoint saved -n 4 $program stop late"
[ "$(ls saved | xargs)" = "ssi-job ssi-lock" ] || fail "left behind: $(ls saved)"
