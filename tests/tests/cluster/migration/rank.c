/* Rank 0 waits for a line before MPI_Init, and for another after it. */
#include <mpi.h>
#include <stdio.h>
#include <stdlib.h>
#include <unistd.h>

static void report(const char *format, int number) {
    if (atoi(getenv("PMI_RANK")) == 0) {
        printf(format, number);
        fflush(stdout);
        getchar();
    }
}

int main(void) {
    int one = 1, sum;
    report("%d\n", getpid());
    MPI_Init(NULL, NULL);
    MPI_Allreduce(&one, &sum, 1, MPI_INT, MPI_SUM, MPI_COMM_WORLD);
    report("%d ranks\n", sum);
    return MPI_Finalize();
}
