/* The header's path in OpenSSI's libcluster, for source compatibility. */
#include <ssi/cluster.h>
