# Precedes cluster.sh, and gives each node an ext4. $MODULES is set. Before Linux 6.6 a tmpfs has no user extended
# attributes, without which an append fails if its store's daemon is killed.
set -eu
modprobe -d "$MODULES" -a crc32c_generic loop ext4
for node in $(seq "$SSI_VERBS_NODES"); do
    mkfs.ext4 -q -O ^has_journal "/tmp/image$node" 1G > /dev/null
    mkdir "/tmp/n$node"
    mount -o loop,noinit_itable "/tmp/image$node" "/tmp/n$node"
    rmdir "/tmp/n$node/lost+found"
done
