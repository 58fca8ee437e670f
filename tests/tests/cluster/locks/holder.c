/* Holds a lock in EX and writes its value, with Debian's <libdlm.h> and without threads; lets it go when it is told a line. It asks its lock manager nothing meanwhile. */

#include <errno.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <libdlm.h>

#define MUST(what) do { if (!(what)) { fprintf(stderr, "%s:%d: %s (errno %d, status %d)\n", __FILE__, __LINE__, #what, errno, lksb.sb_status); exit(1); } } while (0)

int main(int argc, char **argv)
{
	struct dlm_lksb lksb = { 0 };
	char value[DLM_LVB_LEN] = { 0 };
	dlm_lshandle_t space = dlm_open_lockspace("ssi");
	MUST(argc == 3 && space);
	lksb.sb_lvbptr = value;
	MUST(dlm_ls_lock_wait(space, LKM_EXMODE, &lksb, LKF_VALBLK, argv[1], strlen(argv[1]), 0, NULL, NULL, NULL) == 0 && lksb.sb_status == 0);
	strncpy(value, argv[2], sizeof value);
	MUST(dlm_ls_lock_wait(space, LKM_EXMODE, &lksb, LKF_CONVERT | LKF_VALBLK, NULL, 0, 0, NULL, NULL, NULL) == 0 && lksb.sb_status == 0);
	printf("held\n");
	fflush(stdout);
	getchar();
	MUST(dlm_ls_unlock_wait(space, lksb.sb_lkid, 0, &lksb) == 0 && lksb.sb_status == EUNLOCK);
	printf("unlocked\n");
	fflush(stdout);
	getchar();
	return 0;
}
