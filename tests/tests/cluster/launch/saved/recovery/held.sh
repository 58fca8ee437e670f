# Directories that a recovery puts back take new names, although another process has held them since their removal.
as=
mkdir removed replaced source
exec 3<removed 4<replaced
job=(--every 1h -H node1 sh -c '[ -e second ] && exec touch removed/new replaced/new
    rmdir removed; mv -T source replaced; echo; exec sleep 1000')
start "${job[@]}" 3<&- 4<&-
progress 1
kill -KILL $launcher
wait
touch second
refused 0 "gone back to its start" 'ssirun --checkpoint saved "${job[@]}"'
cd removed
exec 3<&- 4<&-
onnode 2 touch /ssi/other
ls -l /ssi >/dev/null
rm new /ssi/replaced/new || fail "the directories are unusable"
