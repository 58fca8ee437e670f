/* A PMI-1 client: puts one key, then gets and checks the keys of all ranks. */
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

static char line[2048];
static int fd;

/* Sends `line` and replaces it with the reply. */
static void call(int length) {
    if (write(fd, line, length) != length) exit(2);
    ssize_t have = 0;
    do {
        ssize_t more = read(fd, line + have, sizeof line - 1 - have);
        if (more <= 0) exit(2);
        have += more;
    } while (line[have - 1] != '\n');
    line[have] = 0;
}

int main(void) {
    int rank = atoi(getenv("PMI_RANK")), size = atoi(getenv("PMI_SIZE"));
    char space[257];
    fd = atoi(getenv("PMI_FD"));
    call(sprintf(line, "cmd=init pmi_version=1 pmi_subversion=1\n"));
    call(sprintf(line, "cmd=get_my_kvsname\n"));
    sscanf(strstr(line, "kvsname="), "kvsname=%256s", space);
    call(sprintf(line, "cmd=put kvsname=%s key=k%d value=%064d\n", space, rank, rank + 1));
    call(sprintf(line, "cmd=barrier_in\n"));
    for (int other = 0; other < size; other++) {
        call(sprintf(line, "cmd=get kvsname=%s key=k%d\n", space, other));
        if (atoi(strstr(line, "value=") + 6) != other + 1) return 1;
    }
    call(sprintf(line, "cmd=finalize\n"));
    return 0;
}
