# Discarded pages of removed files come back with their content, and no process sees the other's changes. $1 is
# copies.py.
cp $1 .
start /usr/bin/python3 copies.py . fork
progress 2
for order in 1 2; do
    save
    start /usr/bin/python3 copies.py . fork
    touch /ssi/order$order
    progress 2
    [ "$(tail -n 2 out | sort | xargs)" = "abXcedf abXdecf" ] || fail "wrong pages after resume $order"
done
save
