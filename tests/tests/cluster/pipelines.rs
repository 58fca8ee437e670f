//! Pipelines on a terminal with members on other nodes: which member gets the input, and that they form one job.

use ssi_tests::running::wait_count;
use ssi_tests::terminal::{END, INTERRUPT, SUSPEND, Terminal};
use ssi_tests::{cluster, wait_until};
use std::time::Duration;

const WAIT_LIMIT: Duration = Duration::from_secs(30);

/// Types each line, and waits until the reader echoes it doubled after its label.
fn are_read(bash: &mut Terminal, place: &str, lines: &[&str]) {
    for line in lines {
        bash.line(line);
        bash.shows(&format!("{place} {line}{line}"));
    }
}

/// A pager gets the keyboard input, whether it or the command that feeds it runs on another node.
#[test]
fn the_keys_go_to_who_reads_them() {
    let cluster = cluster!(2);
    let mut bash = Terminal::bash(&cluster, 1);
    bash.line("onnode 2 sleep 1008 | while read key < /dev/tty; do echo here $key$key; done");
    wait_count(&cluster, "sleep 1008", 1);
    are_read(&mut bash, "here", &["a", "b", "c", "d"]);
    bash.keys(INTERRUPT);
    assert_eq!(bash.prompt().1, 130);
    bash.line("seq 3 | onnode 2 sh -c 'while read key < /dev/tty; do echo there $key$key; done'");
    are_read(&mut bash, "there", &["a", "b"]);
    bash.keys(END);
    assert_eq!(bash.prompt().1, 0);
    // A remote command can also read the terminal without a process group of its own, as in a command substitution.
    bash.line("x=$(onnode 2 sh -c 'read a < /dev/tty; echo $a$a'); echo is $x");
    bash.line("one");
    bash.shows("is oneone");
    bash.prompt();
    // Two readers in turn on the same node. The terminal's modes are restored afterwards.
    let modes = bash.run("stty -g").0;
    let second = "read b; cat; echo next > /dev/tty; read c < /dev/tty; echo $b$c";
    bash.line(&format!("onnode 2 sh -c 'read a < /dev/tty; echo $a' | onnode 2 sh -c '{second}'"));
    bash.line("two");
    bash.shows("\nnext");
    bash.line("three");
    bash.shows("twothree");
    bash.prompt();
    assert_eq!(bash.run("stty -g").0, modes);
}

/// `read -t` waits in select(2), and reads only when input is there.
#[test]
fn a_member_that_polls_the_terminal_gets_its_keys() {
    let cluster = cluster!(2);
    let mut bash = Terminal::bash(&cluster, 1);
    bash.line("onnode 2 bash -c 'echo asks; read -t 1000 a; echo $?$a$a' | cat");
    bash.shows("\nasks");
    bash.line("yes");
    bash.shows("0yesyes");
    bash.prompt();
    // Input that a member does not ask for is left for the next reader, and nothing of the announcement is.
    bash.line(
        "onnode 2 sh -c 'echo waits; until [ -e /ssi/go ]; do sleep 0.05; done' | cat; read a; echo $a$a",
    );
    bash.shows("\nwaits");
    bash.line("ahead");
    cluster.ok(1, "sleep 0.5; touch /ssi/go");
    bash.shows("aheadahead");
    bash.prompt();
    bash.line("onnode 2 sh -c 'echo reads; read a; echo $?$a$a'");
    bash.shows("\nreads");
    bash.line("next");
    bash.shows("0nextnext");
    bash.prompt();
}

#[test]
fn a_member_that_polls_the_terminal_gets_its_keys_through_two_hops() {
    let cluster = cluster!(3);
    let mut bash = Terminal::bash(&cluster, 1);
    bash.line("onnode 2 onnode 3 bash -c 'echo asks; read -t 1000 a; echo $?$a$a' | cat");
    bash.shows("\nasks");
    bash.line("yes");
    bash.shows("0yesyes");
    assert_eq!(bash.prompt().1, 0);
}

#[test]
fn an_end_of_file_typed_before_the_first_read_ends_the_input() {
    let cluster = cluster!(2);
    let mut bash = Terminal::bash(&cluster, 1);
    // Each case has the typed text, in which `$` stands for ^D, and the sizes of the two inputs that it makes.
    let cases = [("$$", "0 0"), ("a\nb\n$c\n$", "4 2"), ("abc$$d$$", "3 1")];
    for (round, (typed, sizes)) in cases.into_iter().enumerate() {
        let waits = format!("echo waits; until [ -e /ssi/go{round} ]; do sleep 0.05; done");
        bash.line(&format!("onnode 2 sh -c '{waits}; echo got $(wc -c) $(wc -c).' | cat"));
        bash.shows("\nwaits");
        // The echo of the last word shows that the terminal has queued all the keys.
        bash.keys(&format!("{}queued", typed.replace('$', END)));
        bash.shows("queued");
        // ^U erases that word.
        bash.keys("\x15");
        cluster.ok(1, &format!("touch /ssi/go{round}"));
        bash.shows(&format!("got {sizes}."));
        assert_eq!(bash.prompt().1, 0);
    }
    bash.line("onnode 2 bash -c 'echo asks; read -t 1000 a; echo status $?.' | cat");
    bash.shows("\nasks");
    bash.keys(END);
    bash.shows("status 1.");
    bash.prompt();
}

#[test]
fn a_member_that_waits_for_the_terminal_can_be_suspended() {
    let cluster = cluster!(2);
    let mut bash = Terminal::bash(&cluster, 1);
    // Wait for `sleep`: by then the job has the terminal, and the remote shell is past the fork, during which it cannot be
    // stopped.
    bash.line("true | onnode 2 sh -c 'cat; sleep 1007; while read a < /dev/tty; do echo $a$a; done'");
    wait_count(&cluster, "sleep 1007", 1);
    for key in ["one", "two"] {
        bash.keys(SUSPEND);
        bash.shows("Stopped");
        bash.prompt();
        // The first ^Z came before the remote shell read the terminal; the second comes while it reads.
        cluster.sh(2, "pkill -fx 'sleep 1007'");
        bash.line("fg");
        bash.line(key);
        bash.shows(&format!("{key}{key}"));
    }
    bash.keys(END);
    bash.prompt();
    // A background job's member that reads the terminal is stopped, and the rest of the job with it.
    bash.run("onnode 2 cat | onnode 2 cat | cat &");
    wait_until("the shell is told", WAIT_LIMIT, || bash.run("jobs").0.contains("Stopped"));
    bash.line("fg");
    bash.line("three");
    bash.shows("three");
    bash.shows("three");
    bash.keys(END);
    bash.prompt();
    // A job also stops if a local member reads, and the remote member does not take that input.
    let reads = "read go; while read a < /dev/tty; do echo here $a$a; done";
    bash.run(&format!("onnode 2 sh -c 'echo go; exec sleep 1010' | {{ {reads}; }} &"));
    wait_until("the shell is told", WAIT_LIMIT, || bash.run("jobs").0.contains("Stopped"));
    bash.line("fg");
    are_read(&mut bash, "here", &["c", "d", "e"]);
    bash.keys(INTERRUPT);
    bash.prompt();
    // An interactive shell stops itself until it has the terminal, but must not stop the other members.
    bash.line("PS1=inner onnode 2 bash --norc | tee /dev/null");
    bash.line("echo $((6 * 7))");
    bash.shows("42");
    bash.line("exit 4");
    assert_eq!(bash.prompt().1, 0);
    // top(1) also stops itself, from its SIGTTOU handler; this script imitates that.
    let own = r#"$SIG{TTOU} = sub { kill STOP, $$ }; open T, "+</dev/tty"; $t = POSIX::Termios->new;"#;
    let own = format!(r#"{own} $t->getattr(fileno T); $t->setattr(fileno T); print "goes on\n""#);
    assert_eq!(bash.run(&format!("onnode 2 perl -MPOSIX -e '{own}' | cat")).0, "goes on");
}

#[test]
fn a_key_that_means_a_signal_is_for_all_of_the_pipeline() {
    let cluster = cluster!(2);
    let mut bash = Terminal::bash(&cluster, 1);
    bash.line("(echo begins; sleep 1009) | onnode 2 sh -c 'trap : INT; read a < /dev/tty; cat; echo ends'");
    wait_count(&cluster, "sleep 1009", 1);
    bash.line("now");
    bash.shows("\nbegins");
    bash.keys(INTERRUPT);
    bash.shows("\nends");
    bash.prompt();
}

#[test]
fn each_stream_is_the_terminal_if_it_is_here() {
    let cluster = cluster!(2);
    let mut bash = Terminal::bash(&cluster, 1);
    let tell = "onnode 2 sh -c 'test -t 0; a=$?; test -t 1; b=$?; test -t 2; echo $a$b$?'";
    assert_eq!(bash.run(&format!("{tell} | cat")).0, "010");
    assert_eq!(bash.run(&format!("true | {tell} 2> /dev/null")).0, "101");
    assert_eq!(bash.run("true | onnode 2 stty size 2>&1 < /dev/tty | cat").0, "24 80");
    // A remote member in the background gets SIGWINCH for the local terminal.
    bash.line(
        "onnode 2 bash -c 'trap \"stty size; exit\" WINCH; echo waits; while :; do sleep 0.1; done' | cat",
    );
    bash.shows("\nwaits");
    bash.resize(30, 100);
    bash.shows("30 100");
    bash.prompt();
}
