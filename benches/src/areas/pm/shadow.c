/* The least that a shadow does: it ends with the status that it is told. */
#include <unistd.h>

int main(void)
{
	char status;

	return read(0, &status, 1) == 1 ? status : 1;
}
