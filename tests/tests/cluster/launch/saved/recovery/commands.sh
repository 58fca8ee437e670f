# A rank cannot make names through `ssi fs`, which no recovery would take away.
as=
rank() { rm -rf saved; ssirun --checkpoint saved --every 1h "$@"; }
for command in 'setstripe -c 1' 'setstripe --copies 2' 'trash restore'; do
    refused 1 "a recovery could not undo it" "rank ssi fs $command /ssi/new"
    [ ! -e new ] || fail "$command has made the file"
done
rank sh -c 'mkdir made && ssi fs setstripe -c 1 --copies 2 /ssi/made' || fail "the layout of a directory"
