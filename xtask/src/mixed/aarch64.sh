# Joins the cluster and serves it until the other machine is done.
connect 10.79.0.2
control() { exec 5<> "/dev/tcp/$FIRST/$CONTROL_PORT"; }
within 300 control 2> /dev/null
read -r token <&5
"$SSI" node join --token "$token" --address 10.79.0.2 --name arm --cpus 2
"$SSI" node start > /tmp/keeper 2>&1 5<&- &
read -r verdict <&5 || fail "the x86-64 machine failed"
[ "$verdict" = passed ]
"$SSI" node stop
