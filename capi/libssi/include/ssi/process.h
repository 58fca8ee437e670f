/*
 * Processes of the cluster, for programs: on another node, and found there. See libssi(7).
 *
 * The functions have the names of OpenSSI's.
 */
#ifndef SSI_PROCESS_H
#define SSI_PROCESS_H

#include <netdb.h>
#include <ssi/cluster.h>
#include <sys/types.h>

#ifdef __cplusplus
extern "C" {
#endif

/*
 * <netdb.h> declares an rexec() too, for the remote execution daemons of old. A program that includes this header means ours;
 * the library has it under a name that is in nobody's way.
 */
#define rexec ssi_rexec

/* Becomes a program on another node, with the same pid. Comes back only if that failed. */
int rexec(clusternode_t nodenum, const char *path, char *const argv[], char *const envp[]);

/* fork(), with the child on another node. */
pid_t rfork(clusternode_t nodenum);

/* Moves the calling process to another node. */
int migrate(clusternode_t nodenum);

/* The node where a process runs; both are the same. */
clusternode_t where_pid(pid_t pid);
clusternode_t node_pid(pid_t pid);

#ifdef __cplusplus
}
#endif

#endif
