// For LD_PRELOAD: each fsync takes 200 ms longer while the file that $SLOW_DISK_FILE names exists. That file then
// gets a length, which shows the test that the delay works.

#include <stdlib.h>
#include <sys/syscall.h>
#include <unistd.h>

static int sync_slowly(long call, int file) {
    const char *path = getenv("SLOW_DISK_FILE");
    if (path != NULL && truncate(path, 1) == 0) {
        usleep(200000);
    }
    return (int)syscall(call, file);
}

int fsync(int file) {
    return sync_slowly(SYS_fsync, file);
}

int fdatasync(int file) {
    return sync_slowly(SYS_fdatasync, file);
}
