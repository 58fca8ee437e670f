# The directory holds nothing large before the first save, nor after one that has failed.
start bash -c 'exec 5</proc/uptime; echo ready; exec sleep 1000'
progress 1
ls saved | grep -E 'program|image' && fail "the start has taken room"
# This stands for a copy that has fitted, where the image then has not.
echo copy >saved/ssi-program-0
refused 1 /proc/uptime "ssi job save $(job_id)"
ls saved | grep -E 'program|image' && fail "the failed save has kept room"
kill -HUP $launcher
ends_with 129
