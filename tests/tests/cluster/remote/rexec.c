/* rexec NODE PATH ARGUMENT...: becomes PATH on NODE, with the arguments from ARGUMENT on; a negative NODE: from a second thread. */
#include <errno.h>
#include <pthread.h>
#include <stdio.h>
#include <stdlib.h>
#include <ssi/process.h>

extern char **environ;

static void *execute(void *words)
{
	char **argv = words;

	rexec(labs(atol(argv[1])), argv[2], argv + 3, environ);
	printf("errno %d\n", errno);
	return NULL;
}

int main(int argc, char **argv)
{
	pthread_t thread;

	if (argc < 4)
		return 2;
	if (atol(argv[1]) < 0 && !pthread_create(&thread, NULL, execute, argv))
		pthread_join(thread, NULL);
	else
		execute(argv);
	return 1;
}
