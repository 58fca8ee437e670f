/*
 * Starting, moving and locating processes across nodes. See libssi(7).
 *
 * The functions have OpenSSI's names.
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
 * <netdb.h> declares the obsolete BSD rexec(). Including this header selects SSI's instead,
 * which the library exports under a name that does not collide.
 */
#define rexec ssi_rexec

/* Executes a program on another node, keeping the pid. Returns only on failure. */
int rexec(clusternode_t nodenum, const char *path, char *const argv[], char *const envp[]);

/* fork(), with the child on another node. */
pid_t rfork(clusternode_t nodenum);

/* Moves the calling process to another node. */
int migrate(clusternode_t nodenum);

/* The node on which a process runs. The two functions are equivalent. */
clusternode_t where_pid(pid_t pid);
clusternode_t node_pid(pid_t pid);

#ifdef __cplusplus
}
#endif

#endif
