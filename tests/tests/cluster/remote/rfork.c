/* rfork WHAT NODE: forks to NODE and tells what became of it. The child must find everything as the parent had it. */
#define _GNU_SOURCE
#include <errno.h>
#include <math.h>
#include <pthread.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/wait.h>
#include <time.h>
#include <unistd.h>
#include <ssi/process.h>

#define WORDS (13UL << 20) /* 104 MiB */

static __thread long local = 17;
static volatile sig_atomic_t heard;

static void hear(int number)
{
	heard = number;
}

static void *stand(void *unused)
{
	(void)unused;
	pause();
	return NULL;
}

/* What the copy finds: 0, or which thing is wrong. */
static int look(const long *heap, double root, const char *text)
{
	struct timespec now, pause = { 0, 1000000 };
	char *more;
	unsigned long i;

	for (i = 0; i < WORDS; i++)
		if (heap[i] != (long)(i * 2654435761UL))
			return 1;
	if (local != 18 || fabs(root * root - 2) > 1e-9 || strcmp(text, "on the stack"))
		return 2;
	/* The heap grows, large pieces come and go, the clock is read without a call. */
	for (i = 1; i < 2000; i++) {
		more = malloc(i * 100);
		if (!more)
			return 3;
		memset(more, 1, i * 100);
		if (i % 2)
			free(more);
	}
	if (clock_gettime(CLOCK_REALTIME, &now) || now.tv_sec < 1000000000 || nanosleep(&pause, NULL))
		return 4;
	if (getpid() != (pid_t)gettid())
		return 5;
	return 0;
}

static int child(const char *what, const long *heap, double root, const char *text)
{
	char host[64] = "";
	int wrong = heap ? look(heap, root, text) : 0;
	FILE *out;

	gethostname(host, sizeof host);
	printf("child %d on %s: %d\n", getpid(), host, wrong);
	fflush(stdout);
	if (!strcmp(what, "signal")) {
		/* Blocked as it was before the fork. */
		sigset_t none;

		sigemptyset(&none);
		while (!heard)
			sigsuspend(&none);
		return heard;
	}
	if (!strcmp(what, "family")) {
		/* It is a process like any other: it forks, runs programs, reads files. */
		out = popen("expr 40 + 2", "r");
		if (!out || fscanf(out, "%d", &wrong) != 1 || pclose(out))
			return 1;
		return wrong;
	}
	return 42;
}

int main(int argc, char **argv)
{
	char text[] = "on the stack";
	const char *what = argc > 2 ? argv[1] : "";
	long *heap = NULL;
	pthread_t thread;
	sigset_t blocked;
	unsigned long i;
	int status;
	pid_t pid;

	local++;
	if (!strcmp(what, "plain")) {
		heap = malloc(WORDS * sizeof *heap);
		for (i = 0; i < WORDS; i++)
			heap[i] = (long)(i * 2654435761UL);
	}
	if (!strcmp(what, "threads"))
		pthread_create(&thread, NULL, stand, NULL);
	if (!strcmp(what, "shared"))
		mmap(NULL, 4096, PROT_READ | PROT_WRITE, MAP_SHARED | MAP_ANONYMOUS, -1, 0);
	signal(SIGUSR1, hear);
	sigemptyset(&blocked);
	sigaddset(&blocked, SIGUSR1);
	sigprocmask(SIG_BLOCK, &blocked, NULL);
	pid = rfork(atol(argv[2]));
	if (pid == 0)
		return child(what, heap, sqrt(2), text);
	if (pid < 0) {
		status = errno;
		printf("errno %d, children %d\n", status, waitpid(-1, NULL, 0) != -1);
		return 1;
	}
	if (!strcmp(what, "signal"))
		kill(pid, SIGUSR1);
	if (waitpid(pid, &status, 0) != pid)
		return 2;
	printf("parent: %d ended with %d\n", pid, WIFEXITED(status) ? WEXITSTATUS(status) : -WTERMSIG(status));
	return 0;
}
