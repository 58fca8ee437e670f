# Makes a fixture: run `bash record.sh ARCHIVE` as root on node 1 of a new local cluster of the release.
set -e
here=$(dirname "$(realpath "$0")") archive=$(realpath "$1")
cd "$(mktemp -d -p /ssi)"
cc -O1 -static -nostdlib -fno-stack-protector -fno-builtin -s -o agent "$here/agent.c"
cp --remove-destination agent /run/ssi/bin/ssi-job-agent
env -i /run/ssi/bin/ssirun --checkpoint /ssi/saved --wdir / -H node1 rank </dev/null > >(cat >out) 2>&1 &
until grep -qs started out; do sleep 0.1; done
kill $!
wait $! || [ $? = 75 ]
python3 "$here/adapt.py" /ssi/saved/ssi-image-* 576
tar -C /ssi --numeric-owner -czf "$archive" saved
