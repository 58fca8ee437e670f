# Does for the unpacked arm64 root, the working directory, what its packages' scripts would have done.
for directory in bin sbin lib; do
    if [ ! -L $directory ]; then
        cp -al $directory/. usr/$directory
        rm -r $directory
        ln -s usr/$directory $directory
    fi
done
mkdir -p dev proc sys tmp run var/tmp usr/local/bin
echo 'root:x:0:0:root:/tmp:/bin/sh' > etc/passwd
echo 'root:x:0:' > etc/group
echo '127.0.0.1 localhost' > etc/hosts
