#!/bin/sh
# A fencing agent that cuts a virtual machine's power.
number=$(sed -n 's/^nodename=node//p')
[ ! -e /tmp/lab/no-fencing ] || exit 1
rm -f "/tmp/lab/$number.power"
while [ -e "/tmp/lab/$number.running" ]; do sleep 1; done
