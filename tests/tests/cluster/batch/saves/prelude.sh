# The solver cannot be saved while the file `block` exists, and ends once `go` does.
cat >solver <<'SOLVER'
#!/usr/bin/perl
$| = 1;
print "started\n";
until (-e 'go') {
    if (-e 'block' and not $obstacle) { open $obstacle, '>', 'scratch'; unlink 'scratch'; print "blocked\n" }
    undef $obstacle unless -e 'block';
    select undef, undef, undef, 0.1;
}
print "finished\n";
SOLVER
chmod +x solver
echo 'echo run $SSI_RESTART_COUNT; ssirun --checkpoint saved ./solver' >script
submit='ssi job submit -d . -o out -e err'

# Waits until the output consists of these words.
shows() {
    await "[ \"\$(xargs 2>/dev/null <out)\" = '$1' ]"
}

ended() {
    await "ssi job show $1 | grep -q '^exit: *$2\$'"
}
