/* MPI hello, with a reduction so that the ranks exchange a message. */
#include <mpi.h>
#include <stdio.h>
#include <sys/utsname.h>

int main(int argc, char **argv) {
    struct utsname host;
    int rank, size;
    uname(&host);
    MPI_Init(&argc, &argv);
    MPI_Comm_rank(MPI_COMM_WORLD, &rank);
    MPI_Comm_size(MPI_COMM_WORLD, &size);
    double own = rank + 1, sum;
    MPI_Allreduce(&own, &sum, 1, MPI_DOUBLE, MPI_SUM, MPI_COMM_WORLD);
    printf("%d of %d on %s: sum %g\n", rank, size, host.machine, sum);
    return MPI_Finalize();
}
