// A family that shares memory in several ways. On SIGUSR1, each of its six processes checks its memory and prints a line.
#define _GNU_SOURCE
#include <assert.h>
#include <fcntl.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/prctl.h>
#include <unistd.h>

#define PAGE 4096L
#define PAGES 2048
#define HUGE (2L << 20)
#define VAST (16L << 30)
#define SPARSE (32 * HUGE)

static char *table, *vacated, *grown, expected[PAGES], data[256 * PAGE] = {1};

static char *map(size_t length) {
    return mmap(NULL, length, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
}

static void fill(int first, int end, int step, char value) {
    for (int page = first; page < end; page += step)
        memset(table + page * PAGE, expected[page] = value + page % 7, PAGE);
}

static void drop(int first, int count) {
    madvise(table + first * PAGE, count * PAGE, MADV_DONTNEED);
    memset(expected + first, 0, count);
}

// Moves the table as realloc would, and uses both its new end and its old addresses.
static void grow(int times) {
    long length = times * PAGES * PAGE;
    prctl(PR_SET_THP_DISABLE, 1, 0, 0, 0);
    vacated = table;
    table = mremap(table, PAGES * PAGE, length, MREMAP_MAYMOVE | MREMAP_FIXED, map(length));
    mmap(vacated, PAGE, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS | MAP_FIXED, -1, 0);
    grown = table + PAGES * PAGE;
    *vacated = *grown = 5;
}

int main(void) {
    sigset_t signals;
    sigemptyset(&signals), sigaddset(&signals, SIGUSR1), sigaddset(&signals, SIGUSR2);
    sigprocmask(SIG_BLOCK, &signals, NULL);
    char *sparse = map(SPARSE);
    madvise(sparse, SPARSE, MADV_NOHUGEPAGE);
    for (long at = 0; at < SPARSE; at += HUGE) sparse[at] = 1;
    char *vast = mmap(NULL, VAST, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE, -1, 0);
    madvise(vast, VAST, MADV_NOHUGEPAGE);
    vast[VAST / 3] = vast[VAST - 1] = 4;
    char *holes = "h";
    if (getenv("PMI_RANK")) {
        // A save that read the holes of this file would not end.
        int file = open("/dev/shm/holes", O_RDWR | O_CREAT, 0600);
        assert(pwrite(file, holes, 1, 1L << 40) == 1);
        holes = mmap(NULL, PAGE, PROT_READ, MAP_PRIVATE, file, 1L << 40);
    }
    table = map(PAGES * PAGE);
    fill(0, PAGES, 1, 10);
    memset(data, 2, 200 * PAGE);
    int first = 2;
    if (!fork()) {
        grow(2);
        if (fork()) fill(0, 200, 2, 20);
    } else if (!fork()) {
        drop(100, 50);
        grow(3);
        data[0] = first = 3;
    } else if (!fork()) {
        if (fork()) _exit(0);
        mprotect(table, PAGES * PAGE, PROT_READ);
    } else {
        // Only the earlier children keep the first version of these.
        fill(0, 512, 1, 30);
        if (fork()) drop(1000, 500);
    }
    prctl(PR_SET_PTRACER, PR_SET_PTRACER_ANY);
    for (int number = SIGUSR1; number == SIGUSR1; sigwait(&signals, &number)) {
        for (long at = 0; at < PAGES * PAGE; at += 512) assert(table[at] == expected[at / PAGE]);
        for (long at = 0; at < SPARSE; at += PAGE) assert(sparse[at] == (at % HUGE == 0));
        assert(data[0] == first && data[199 * PAGE] == 2 && data[201 * PAGE] == 0);
        assert(vast[VAST / 3] == 4 && vast[VAST - 1] == 4 && (!grown || (*grown == 5 && *vacated == 5)));
        assert(*holes == 'h');
        puts("right"), fflush(stdout);
    }
    // This fails unless the table is one mapping.
    assert(mremap(table, PAGES * PAGE, 2 * PAGES * PAGE, MREMAP_MAYMOVE) != MAP_FAILED);
}
