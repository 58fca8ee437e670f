/* rexec NODE COUNT: the median time in microseconds from fork to the exit of a child that runs `true` on NODE. Node 0 means a local execve. */
#include <stdio.h>
#include <stdlib.h>
#include <sys/wait.h>
#include <time.h>
#include <unistd.h>
#include <ssi/process.h>

extern char **environ;
static char *const words[] = { "true", NULL };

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
	struct timespec start, end;

	for (i = 0; i < count; i++) {
		clock_gettime(CLOCK_MONOTONIC, &start);
		if (!fork()) {
			if (node)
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
