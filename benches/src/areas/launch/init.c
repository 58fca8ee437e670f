/* init START FILE: writes to FILE how many microseconds after START the last rank returned from MPI_Init.
 * It then aborts, because MPICH's MPI_Finalize can hang under Hydra. */
#include <mpi.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/time.h>
#include <unistd.h>

int main(int argc, char **argv) {
    struct timeval now;
    int rank;
    MPI_Init(&argc, &argv);
    gettimeofday(&now, NULL);
    double own = now.tv_sec * 1e6 + now.tv_usec - atof(argv[1]), last;
    usleep(100000); /* The reduction spins, and would take the processor from slower ranks. */
    MPI_Allreduce(&own, &last, 1, MPI_DOUBLE, MPI_MAX, MPI_COMM_WORLD);
    MPI_Comm_rank(MPI_COMM_WORLD, &rank);
    if (rank != 0) return MPI_Barrier(MPI_COMM_WORLD);
    FILE *file = fopen(argv[2], "w");
    fprintf(file, "%.0f\n", last);
    fclose(file);
    return MPI_Abort(MPI_COMM_WORLD, 1);
}
