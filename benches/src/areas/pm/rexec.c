/*
 * rexec NODE COUNT [SHADOW]: median time in microseconds from fork to the end of a child that executes `true` on NODE; 0: here, by execve.
 *
 * With SHADOW, by the bare path: one byte goes by way of two processes, the daemons, to a third, which starts `true`; one comes back when the file
 * is found, upon which the child executes SHADOW, and one when `true` has ended. Nothing is connected, checked, described or traced.
 */
#include <stdio.h>
#include <stdlib.h>
#include <sys/socket.h>
#include <sys/wait.h>
#include <time.h>
#include <unistd.h>
#include <ssi/process.h>

extern char **environ;
static char *const words[] = { "true", NULL };

static int pass(int from, int to)
{
	char byte;

	return read(from, &byte, 1) == 1 && write(to, &byte, 1) == 1;
}

static int start(int asker)
{
	char byte;
	int status;

	if (read(asker, &byte, 1) != 1)
		return 0;
	if (!fork()) {
		if (!access("/bin/true", X_OK) && write(asker, "", 1) == 1)
			execve("/bin/true", words, environ);
		_exit(1);
	}
	byte = wait(&status) < 0 || status;
	return write(asker, &byte, 1) == 1;
}

/* A connection to who starts, by way of so many others. All end when it is closed. */
static int chain(int between)
{
	int ends[2], next;

	if (socketpair(AF_UNIX, SOCK_STREAM | SOCK_CLOEXEC, 0, ends))
		exit(1);
	if (fork()) {
		close(ends[1]);
		return ends[0];
	}
	close(ends[0]);
	next = between ? chain(between - 1) : -1;
	while (between ? pass(ends[1], next) && pass(next, ends[1]) && pass(next, ends[1]) : start(ends[1]))
		;
	_exit(0);
}

static void bare(int daemon, const char *shadow)
{
	char found;

	if (write(daemon, "", 1) == 1 && read(daemon, &found, 1) == 1 && dup2(daemon, 0) == 0)
		execve(shadow, words, environ);
}

static int ascending(const void *a, const void *b)
{
	double x = *(const double *)a, y = *(const double *)b;

	return (x > y) - (x < y);
}

int main(int argc, char **argv)
{
	long node = argc > 2 ? atol(argv[1]) : 0;
	int i, status, count = argc > 2 ? atoi(argv[2]) : 1;
	double *times = calloc(count, sizeof *times);
	int daemon = argc > 3 ? chain(2) : -1;
	struct timespec start, end;

	for (i = 0; i < count; i++) {
		clock_gettime(CLOCK_MONOTONIC, &start);
		if (!fork()) {
			if (daemon >= 0)
				bare(daemon, argv[3]);
			else if (node)
				rexec(node, "/bin/true", words, environ);
			else
				execve("/bin/true", words, environ);
			perror("exec");
			_exit(1);
		}
		if (wait(&status) < 0 || status)
			return 1;
		clock_gettime(CLOCK_MONOTONIC, &end);
		times[i] = (end.tv_sec - start.tv_sec) * 1e6 + (end.tv_nsec - start.tv_nsec) / 1e3;
	}
	qsort(times, count, sizeof *times, ascending);
	printf("%f\n", times[count / 2]);
	return 0;
}
