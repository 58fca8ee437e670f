// traffic STOP [LATE [MIB]]: exchanges checked messages until the file STOP exists, and prints a line for each round.
//
// The messages have 8 B to 8 MiB. Once the file LATE exists, the first rank sends to every other, to some for the first
// time. Each rank also keeps MIB MiB of memory, a locked file in the working directory, and two temporary files.
#include <fcntl.h>
#include <mpi.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/file.h>
#include <sys/stat.h>
#include <unistd.h>

#define WORDS_MAX (1 << 20)
#define CHECK(is_so) \
    if (!(is_so)) fprintf(stderr, "WRONG: rank %d, round %ld: %s\n", rank, step, #is_so), MPI_Abort(MPI_COMM_WORLD, 9)

static int rank, size;
static long step;

static uint64_t word(int sender, long index) { return (step * 131 + sender + 1) * 0x9e3779b97f4a7c15u + index; }

// Appends the round's number, and checks that the file has just the earlier ones before it.
static void count(int file) {
    long last = -1;
    CHECK(lseek(file, 0, SEEK_CUR) == step * 8);
    CHECK(step == 0 || (pread(file, &last, 8, step * 8 - 8) == 8 && last == step - 1));
    CHECK(write(file, &step, 8) == 8);
}

int main(int argc, char **argv) {
    MPI_Init(&argc, &argv);
    MPI_Comm_rank(MPI_COMM_WORLD, &rank);
    MPI_Comm_size(MPI_COMM_WORLD, &size);
    int next = (rank + 1) % size, previous = (rank + size - 1) % size;
    long kept_words = argc > 3 ? atol(argv[3]) << 17 : 0;
    uint64_t *out = malloc(8 * WORDS_MAX), *in = malloc(8 * WORDS_MAX), *kept = malloc(8 * kept_words + 8), *shown;
    for (long i = 0; i < kept_words; i++) kept[i] = word(rank, i);
    MPI_Win window;
    MPI_Win_allocate(64, 8, MPI_INFO_NULL, MPI_COMM_WORLD, &shown, &window);
    char name[64];
    sprintf(name, "count.%d", rank);
    int files[3] = {open(name, O_RDWR | O_CREAT | O_TRUNC, 0600), -1, fileno(tmpfile())};
    sprintf(name, "/tmp/count.%d", rank);
    files[1] = open(name, O_RDWR | O_CREAT | O_TRUNC, 0600);
    CHECK(flock(files[0], LOCK_EX | LOCK_NB) == 0 && lockf(files[1], F_TLOCK, 0) == 0);
    pid_t pid = getpid();
    struct stat first[3], now;
    for (int i = 0; i < 3; i++) CHECK(fstat(files[i], &first[i]) == 0);
    double time = MPI_Wtime();
    for (int asked[2] = {0, 0}; !asked[0]; step++) {
        long words = 1L << step % 21;
        for (long i = 0; i < words; i++) out[i] = word(rank, i);
        MPI_Sendrecv(out, words, MPI_UINT64_T, next, 0, in, words, MPI_UINT64_T, previous, 0, MPI_COMM_WORLD,
                     MPI_STATUS_IGNORE);
        for (long i = 0; i < words; i++) CHECK(in[i] == word(previous, i));
        MPI_Win_fence(0, window);
        MPI_Put(out, 1, MPI_UINT64_T, next, 0, 1, MPI_UINT64_T, window);
        MPI_Win_fence(0, window);
        CHECK(*shown == word(previous, 0));
        long sum;
        MPI_Allreduce(&step, &sum, 1, MPI_LONG, MPI_SUM, MPI_COMM_WORLD);
        CHECK(sum == step * size && getpid() == pid && MPI_Wtime() >= time);
        time = MPI_Wtime();
        for (int i = 0; i < 3; i++) {
            count(files[i]);
            CHECK(fstat(files[i], &now) == 0 && now.st_dev == first[i].st_dev && now.st_ino == first[i].st_ino);
        }
        if (rank == 0) {
            asked[0] = access(argv[1], F_OK) == 0;
            asked[1] = argc > 2 && access(argv[2], F_OK) == 0;
            printf("round %ld\n", step);
            fflush(stdout);
        }
        MPI_Bcast(asked, 2, MPI_INT, 0, MPI_COMM_WORLD);
        for (int other = 1; asked[1] && other < size; other++) {
            if (rank == 0) MPI_Send(out, 1, MPI_UINT64_T, other, 1, MPI_COMM_WORLD);
            if (rank != other) continue;
            MPI_Recv(in, 1, MPI_UINT64_T, 0, 1, MPI_COMM_WORLD, MPI_STATUS_IGNORE);
            CHECK(in[0] == word(0, 0));
        }
    }
    if (rank == 0) printf("done after %ld rounds\n", step);
    step = 0;
    for (long i = 0; i < kept_words; i++) CHECK(kept[i] == word(rank, i));
    MPI_Win_free(&window);
    MPI_Finalize();
}
