# What format4.tar.gz holds besides the files of format1.sh. It was made like format1.tar.gz, by commit 8ba218d with the
# stores on XFS. That release charged `bob` for the data of `ann`, and counted XFS's preallocation behind `grown`.
set -e
mkdir ann bob
ssi fs quota set --dir ann --bytes 1G
ssi fs quota set --dir bob --bytes 5M
ssi fs config --trash 36500d
yes ann | head -c 6M > ann/data
yes old | head -c 2M > bob/data
yes grown | dd of=grown bs=64K count=150 iflag=fullblock oflag=direct status=none
ssi fs snapshot create bob daily
ssi fs snapshot create . backup
yes new | head -c 1M 1<> bob/data
rm -r ann
ssi fs trash empty
yes removed | head -c 100000 > removed
rm removed
