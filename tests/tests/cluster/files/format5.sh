# What format5.tar.gz holds besides the files of format1.sh. It was made like format1.tar.gz, by commit 4765d7e. Node 3
# has missed the last write, so its copy of `changed` is stale.
set -e
ssi fs setstripe -c 1 -i 3 changed
yes old | head -c 300K > changed
ssi fs snapshot create . before
ssi fs sync
onnode 3 ssi node stop --force --dir "$1/node3" || true
until ssi nodes | grep -qw DOWN; do sleep 1; done
yes new | head -c 100K 1<> changed
sync changed
