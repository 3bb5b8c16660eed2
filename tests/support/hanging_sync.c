// A library for LD_PRELOAD that blocks syncs while the file $HANGING_SYNC exists. A blocked sync
// makes that file longer, so that a test can see it.
#include <fcntl.h>
#include <stdlib.h>
#include <sys/syscall.h>
#include <unistd.h>

static void hang(void) {
    const char *path = getenv("HANGING_SYNC");
    int file = path ? open(path, O_WRONLY | O_APPEND | O_CLOEXEC) : -1;
    if (file < 0) return;
    if (write(file, "x", 1) < 0) abort();
    close(file);
    while (access(path, F_OK) == 0) usleep(20000);
}

int fsync(int file) {
    hang();
    return syscall(SYS_fsync, file);
}

int fdatasync(int file) {
    hang();
    return syscall(SYS_fdatasync, file);
}
