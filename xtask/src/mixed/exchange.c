/* exchange FILE: each rank publishes its architecture by PMI-1, reads that of the rank before it, and writes both to its
 * record of FILE. Without FILE it prints its architecture. */
#include <err.h>
#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/utsname.h>
#include <unistd.h>

enum { RECORD_BYTES = 32 };

/* Reads a reply, and returns what follows `field` up to the next space. */
static char *reply(FILE *pmi, const char *field) {
    char line[1024];
    if (!fgets(line, sizeof line, pmi)) errx(1, "the PMI connection was closed");
    char *value = strstr(line, field);
    if (!value) errx(1, "no %s in %s", field, line);
    value += strlen(field);
    return strndup(value, strcspn(value, " \n"));
}

int main(int argc, char **argv) {
    struct utsname host;
    uname(&host);
    if (argc < 2) return puts(host.machine) < 0;

    int rank = atoi(getenv("PMI_RANK")), size = atoi(getenv("PMI_SIZE")), fd = atoi(getenv("PMI_FD"));
    FILE *pmi = fdopen(fd, "r");
    dprintf(fd, "cmd=init pmi_version=1 pmi_subversion=1\n");
    reply(pmi, "rc=0");
    dprintf(fd, "cmd=get_my_kvsname\n");
    char *space = reply(pmi, "kvsname=");
    dprintf(fd, "cmd=put kvsname=%s key=arch%d value=%s\n", space, rank, host.machine);
    reply(pmi, "rc=0");
    dprintf(fd, "cmd=barrier_in\n");
    reply(pmi, "barrier_out");
    dprintf(fd, "cmd=get kvsname=%s key=arch%d\n", space, (rank + size - 1) % size);

    char text[128], record[RECORD_BYTES + 1];
    snprintf(text, sizeof text, "%d %s after %s", rank, host.machine, reply(pmi, "value="));
    snprintf(record, sizeof record, "%-31.31s\n", text);
    int file = open(argv[1], O_WRONLY | O_CREAT, 0644);
    if (file < 0 || pwrite(file, record, RECORD_BYTES, rank * RECORD_BYTES) != RECORD_BYTES || close(file) != 0)
        err(1, "%s", argv[1]);

    dprintf(fd, "cmd=finalize\n");
    reply(pmi, "finalize_ack");
    return 0;
}
