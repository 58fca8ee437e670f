/*
 * Cluster membership and its transitions. See libssi(7).
 *
 * Functions and constants have the names of OpenSSI's libcluster. Values and layouts differ, so an OpenSSI program must be recompiled.
 * Structures are passed with their size: they may grow at the end without breaking older binaries.
 */
#ifndef SSI_CLUSTER_H
#define SSI_CLUSTER_H

#include <stdint.h>
#include <time.h>

#ifdef __cplusplus
extern "C" {
#endif

/* A node id, from 1. */
typedef long clusternode_t;

/* The id of a change; later ones are larger. 0 precedes all retained changes. */
typedef uint64_t transid_t;

/* The number of the transition that a change is part of, as `ssi transitions` prints it. */
#define CLUSTER_TRANSID_NUMBER(id) ((uint64_t)(id) >> 16)

#define CLUSTERNODE_INVAL 0 /* no node */

/* The states of a node. */
#define CLUSTERNODE_NONE 0       /* there is no such node */
#define CLUSTERNODE_NEVERUP 1    /* joined, but never started */
#define CLUSTERNODE_COMINGUP 2   /* never reported: a starting node is DOWN until it is UP */
#define CLUSTERNODE_UP 3         /* running */
#define CLUSTERNODE_SHUTDOWN 4   /* running, but drained: it gets no new work */
#define CLUSTERNODE_GOINGDOWN 5  /* only in requests: stop the node */
#define CLUSTERNODE_KCLEANUP 6   /* never reported: cleanup is automatic */
#define CLUSTERNODE_UCLEANUP 7   /* never reported: cleanup is automatic */
#define CLUSTERNODE_DOWN 8       /* failed or stopped; its processes are gone */
#define CLUSTERNODE_STALLED 9    /* a daemon is absent or unresponsive; its processes still run */
#define CLUSTERNODE_FENCED 10    /* down, and known to be unable to access shared resources */

/* In node_flags. */
#define CLUSTERNODE_FLAG_LOCAL 0x1   /* the caller's node */
#define CLUSTERNODE_FLAG_MASTER 0x2  /* the CLMS master */
#define CLUSTERNODE_FLAG_VOTER 0x4   /* votes on transitions */
#define CLUSTERNODE_FLAG_DRAINED 0x8 /* gets no new work */

#define CLUSTERNODE_NAME_BYTES 64
#define CLUSTERNODE_ADDR_BYTES 64
#define CLUSTER_TEXT_BYTES 208

/* Information about a node. */
typedef struct clusternode_info {
	clusternode_t node_num;
	int node_state;           /* CLUSTERNODE_... */
	int node_flags;           /* CLUSTERNODE_FLAG_... */
	transid_t node_transid;   /* the transition as of which this holds */
	int node_totalcpus;       /* cores that the node contributes */
	int node_onlinecpus;      /* as node_totalcpus while the node is alive, otherwise 0 */
	int node_cpupower;        /* relative speed of a core; 100 is the reference */
	int node_reserved;
	uint64_t node_totalmem;   /* bytes of memory that the node contributes */
	uint64_t node_life;       /* the node's incarnation; later ones are larger */
	char node_name[CLUSTERNODE_NAME_BYTES];
	char node_addr[CLUSTERNODE_ADDR_BYTES]; /* "ip:port" of its daemon */
} clusternode_info_t;

/* The cause of a change, in trans_why. */
#define CLUSTER_TRANSWHY_UNKNOWN 0   /* a cause newer than this library */
#define CLUSTER_TRANSWHY_JOINED 1    /* the node joined the cluster */
#define CLUSTER_TRANSWHY_STARTED 2   /* the node started a new incarnation, or recovered from a stall */
#define CLUSTER_TRANSWHY_STALLED 3   /* one of its daemons exited or stopped responding */
#define CLUSTER_TRANSWHY_FAILED 4    /* the node was unreachable for too long */
#define CLUSTER_TRANSWHY_LEFT 5      /* the node was stopped cleanly */
#define CLUSTER_TRANSWHY_FENCED 6    /* the node was fenced, or fencing failed */
#define CLUSTER_TRANSWHY_REMOVED 7   /* the node was removed from the cluster */
#define CLUSTER_TRANSWHY_RENAMED 8   /* the node was renamed */
#define CLUSTER_TRANSWHY_DRAINED 9   /* the node was drained or undrained */
#define CLUSTER_TRANSWHY_DESCRIBED 10 /* the node's description changed */
#define CLUSTER_TRANSWHY_VOTERS 11   /* the set of voters changed */
#define CLUSTER_TRANSWHY_MASTER 12   /* the master changed */
#define CLUSTER_TRANSWHY_SETTING 13  /* a cluster setting changed */

/* One change within a transition. */
typedef struct cluster_transinfo {
	transid_t trans_id;
	clusternode_t trans_node; /* 0: the cluster as a whole */
	int trans_fromstate;      /* CLUSTERNODE_... */
	int trans_tostate;        /* equals trans_fromstate if the state did not change */
	int trans_why;            /* CLUSTER_TRANSWHY_... */
	int trans_reserved;
	time_t trans_time;        /* when it was proposed, seconds since 1970 */
	uint64_t trans_time_ms;   /* the same in milliseconds */
	char trans_text[CLUSTER_TEXT_BYTES]; /* human-readable detail: the reason, the new name, ... */
} cluster_transinfo_t;

/* Which change, for cluster_detailedtransition(). */
#define CLUSTER_TRANSWHICH_THIS 0     /* the given one */
#define CLUSTER_TRANSWHICH_NEXT 1     /* the one after it */
#define CLUSTER_TRANSWHICH_PREVIOUS 2 /* the one before it */
#define CLUSTER_TRANSWHICH_FIRST 3    /* the oldest retained */
#define CLUSTER_TRANSWHICH_LAST 4     /* the newest */

/* What to set, for clusternode_setinfo(). */
#define CLUSTERNODE_SETSTATE 1

/* Which changes, for cluster_waittransition(). */
#define CLUSTER_SIMPLE 0   /* those to and from CLUSTERNODE_UP */
#define CLUSTER_DETAILED 1 /* all */

int cluster_ssiconfig(void);
char *cluster_name(void);
int cluster_maxnodes(void);
int cluster_membership(transid_t *transid, int arraylength, clusternode_t *membershiparray);
clusternode_t cluster_getnodebyname(const char *nodename);

clusternode_t clusternode_num(void);
int clusternode_avail(clusternode_t nodenum);
int clusternode_info(clusternode_t nodenum, int size, clusternode_info_t *nodeinfo);
int clusternode_setinfo(clusternode_t nodenum, int action, int size, clusternode_info_t *nodeinfo);

int cluster_transition(transid_t *transid, int size, cluster_transinfo_t *transinfo);
int cluster_detailedtransition(int which, transid_t *transid, int size, cluster_transinfo_t *transinfo);

/* SSI extension: waits for up to `count` changes after *transid. */
int cluster_waittransition(transid_t *transid, int detailed, int timeout_ms, int count, int size,
			   cluster_transinfo_t *transinfo);

#ifdef __cplusplus
}
#endif

#endif
