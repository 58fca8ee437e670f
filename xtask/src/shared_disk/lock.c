/* Uses an exclusive fcntl lock on a whole file.
 *
 *   lock count FILE N   adds 1 to the number in the file and syncs it, N times
 *   lock hold FILE      prints "held", and keeps the lock until it is killed
 *   lock try FILE       prints "free" or "busy" by F_GETLK, then the same by F_SETLK
 */
#include <err.h>
#include <errno.h>
#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

static int set(int file, int command, short type) {
    return fcntl(file, command, &(struct flock){.l_type = type});
}

static void increment(int file) {
    char text[32] = {0};
    if (set(file, F_SETLKW, F_WRLCK) || pread(file, text, sizeof text - 1, 0) < 0) err(1, "lock and read");
    int length = snprintf(text, sizeof text, "%ld\n", atol(text) + 1);
    if (pwrite(file, text, length, 0) != length || fsync(file) || set(file, F_SETLK, F_UNLCK)) err(1, "write and unlock");
}

int main(int count, char **words) {
    if (count < 3) errx(2, "too few arguments");
    int file = open(words[2], O_RDWR | O_CREAT, 0644);
    if (file < 0) err(1, "%s", words[2]);
    if (!strcmp(words[1], "count") && count == 4) {
        for (long left = atol(words[3]); left > 0; left--) increment(file);
    } else if (!strcmp(words[1], "hold")) {
        if (set(file, F_SETLKW, F_WRLCK)) err(1, "lock");
        dprintf(STDOUT_FILENO, "held\n");
        pause();
    } else if (!strcmp(words[1], "try")) {
        struct flock found = {.l_type = F_WRLCK};
        if (fcntl(file, F_GETLK, &found)) err(1, "test");
        int refused = set(file, F_SETLK, F_WRLCK);
        if (refused && errno != EAGAIN) err(1, "lock");
        printf("%s %s\n", found.l_type == F_UNLCK ? "free" : "busy", refused ? "busy" : "free");
    } else {
        errx(2, "unknown command");
    }
}
