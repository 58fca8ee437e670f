/* where PID: the node of this program, that of PID twice, and how many calls of migrate() did what they should. */
#include <errno.h>
#include <stdio.h>
#include <stdlib.h>
#include <unistd.h>
#include <ssi/process.h>

int main(int argc, char **argv)
{
	pid_t pid = argc > 1 ? atoi(argv[1]) : 0;

	int gone, moved;

	printf("%ld %ld %ld ", where_pid(getpid()), where_pid(pid), node_pid(pid));
	gone = where_pid(4000000) == -1 && errno == ESRCH;
	moved = migrate(99) == -1 && errno == EINVAL;
	for (int node = 2; node >= 1; node--)
		moved += migrate(node) == 0 && where_pid(getpid()) == node;
	printf("gone %d moved %d\n", gone, moved);
	return 0;
}
