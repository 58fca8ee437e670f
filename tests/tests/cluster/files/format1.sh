# The files in format1.tar.gz. It holds the state directories, without logs and sockets, of a local cluster of three nodes
# of commit 4cb1145 in which this ran in /ssi. Its cluster key was made for it and protects nothing.
set -e
umask 022
mkdir -p dir/below
echo small > small
: > empty
yes 'three objects' | head -c 3200001 > large
truncate -s 5000000 sparse
echo middle | dd of=sparse bs=1 seek=3500000 conv=notrunc status=none
for line in 1 2 3; do echo $line >> dir/log; done
ln small dir/below/hard
ln -s ../large dir/soft
chmod 640 large
python3 -c 'import os; os.setxattr("small", "user.kept", b"yes")'
touch -d @1000000000 small large
