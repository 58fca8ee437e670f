/* kin NODE: children that rfork made on NODE are children like any other. Tells what does not hold, then `done`. */
#define _GNU_SOURCE
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/prctl.h>
#include <sys/wait.h>
#include <unistd.h>
#include <ssi/process.h>

#define HOLDS(what)                                                                \
	do {                                                                       \
		if (!(what))                                                       \
			fprintf(stderr, "line %d: %s does not hold\n", __LINE__, #what); \
	} while (0)

/* What a child says of itself: its family, and the signal that it got last. */
struct news {
	int parent, group, session, signal, sender, user;
};

struct child {
	pid_t pid;
	int says;
};

static sigset_t all;

static void say(int signal, int sender)
{
	struct news news = { getppid(), getpgid(0), getsid(0), signal, sender, geteuid() };

	if (write(1, &news, sizeof news) != sizeof news)
		_exit(1);
}

static void live(void)
{
	siginfo_t info;
	int signal;

	if (prctl(PR_SET_PDEATHSIG, SIGUSR2))
		_exit(2);
	say(0, 0);
	/* A stop interrupts it. */
	while ((signal = sigwaitinfo(&all, &info)) != SIGTERM)
		if (signal > 0)
			say(signal, info.si_pid);
	_exit(42);
}

/* Its standard output is a pipe of its own. */
static struct child start(long node)
{
	struct child child;
	int says[2], before = dup(1);

	if (pipe(says) || dup2(says[1], 1) < 0)
		exit(1);
	close(says[1]);
	child.says = says[0];
	child.pid = rfork(node);
	if (child.pid == 0)
		live();
	dup2(before, 1);
	close(before);
	return child;
}

/* The next that it says is this. */
static int tells(struct child child, pid_t parent, int signal, int sender)
{
	struct news news, wanted = { parent, getpgid(0), getsid(0), signal, sender, getuid() };

	if (read(child.says, &news, sizeof news) != sizeof news)
		return 0;
	if (memcmp(&news, &wanted, sizeof news))
		fprintf(stderr, "parent %d, group %d, session %d, signal %d of %d, user %d\n", news.parent, news.group,
			news.session, news.signal, news.sender, news.user);
	return !memcmp(&news, &wanted, sizeof news);
}

static int ends(pid_t pid, int options)
{
	int status = 0;

	return waitpid(pid, &status, options) == pid ? status : -1;
}

static void check_signals(struct child child)
{
	pid_t me = getpid();
	int status;

	HOLDS(tells(child, me, 0, 0));
	HOLDS(getpgid(child.pid) == getpgid(0) && getsid(child.pid) == getsid(0));
	HOLDS(waitpid(child.pid, &status, WNOHANG | WUNTRACED | WCONTINUED) == 0);
	HOLDS(!kill(child.pid, SIGUSR1) && tells(child, me, SIGUSR1, me));
	HOLDS(!kill(child.pid, SIGSTOP));
	status = ends(child.pid, WUNTRACED);
	HOLDS(WIFSTOPPED(status) && WSTOPSIG(status) == SIGSTOP);
	HOLDS(!kill(child.pid, SIGCONT) && WIFCONTINUED(ends(child.pid, WCONTINUED)));
	HOLDS(tells(child, me, SIGCONT, me));
}

/* A child of a child, whose parent is killed. */
static void check_orphan(long node)
{
	struct child orphan;
	int told[2];
	pid_t parent;

	if (pipe(told))
		exit(1);
	parent = fork();
	if (parent == 0) {
		/* Who is to read what it says has the other end of that pipe already. */
		dup2(told[1], 1);
		if (rfork(node) == 0)
			live();
		pause();
	}
	close(told[1]);
	orphan.says = told[0];
	HOLDS(tells(orphan, parent, 0, 0));
	HOLDS(!kill(parent, SIGKILL) && ends(parent, 0) == SIGKILL);
	HOLDS(tells(orphan, 1, SIGUSR2, parent));
	/* Whoever is left in the group. */
	HOLDS(!kill(0, SIGTERM) && read(orphan.says, &parent, 1) == 0);
}

int main(int argc, char **argv)
{
	long node = argc > 1 ? atol(argv[1]) : 0;
	struct child two[2];
	pid_t me = getpid();
	int n, status;

	sigfillset(&all);
	sigprocmask(SIG_BLOCK, &all, NULL);
	setpgid(0, 0);
	for (n = 0; n < 2; n++)
		two[n] = start(node);
	for (n = 0; n < 2; n++)
		check_signals(two[n]);
	HOLDS(!kill(-me, SIGHUP) && tells(two[0], me, SIGHUP, me) && tells(two[1], me, SIGHUP, me));
	HOLDS(!kill(two[0].pid, SIGTERM) && !kill(two[1].pid, SIGKILL));
	status = ends(two[0].pid, 0);
	HOLDS(WIFEXITED(status) && WEXITSTATUS(status) == 42);
	HOLDS(ends(two[1].pid, 0) == SIGKILL);
	check_orphan(node);
	puts("done");
	return 0;
}
