// A library for LD_PRELOAD that cuts reads and writes short, for the files below $SHORT_IO_DIR.
// It creates $SHORT_IO_DIR/injected once it has done so.
#define _GNU_SOURCE
#include <fcntl.h>
#include <limits.h>
#include <stdbool.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/syscall.h>
#include <unistd.h>

enum { BLOCK_BYTES = 4096 };

static bool is_affected(int fd) {
    const char *dir = getenv("SHORT_IO_DIR");
    char link[32], path[PATH_MAX] = "";
    snprintf(link, sizeof link, "/proc/self/fd/%d", fd);
    if (readlink(link, path, sizeof path - 1) < 0 || strncmp(path, dir, strlen(dir)) != 0) return false;
    snprintf(path, sizeof path, "%s/injected", dir);
    close(open(path, O_CREAT | O_CLOEXEC, 0600));
    return true;
}

static bool is_direct(int fd) { return fcntl(fd, F_GETFL) & O_DIRECT; }

static size_t half(int fd, size_t len) {
    size_t unit = is_direct(fd) ? BLOCK_BYTES : 1;
    return len < 2 * unit ? len : len / 2 / unit * unit;
}

// The first read of a file even ends inside its magic number.
ssize_t read(int fd, void *bytes, size_t len) {
    if (is_affected(fd)) len = len > 3 && lseek(fd, 0, SEEK_CUR) == 0 ? 3 : half(fd, len);
    return syscall(SYS_read, fd, bytes, len);
}

// Every other direct read returns nothing, as polled reads of ext4 can on Linux 6.1.
ssize_t pread64(int fd, void *bytes, size_t len, off64_t at) {
    static __thread bool is_empty;
    if (is_affected(fd)) len = is_direct(fd) && (is_empty = !is_empty) ? 0 : half(fd, len);
    return syscall(SYS_pread64, fd, bytes, len, at);
}

ssize_t write(int fd, const void *bytes, size_t len) {
    return syscall(SYS_write, fd, bytes, is_affected(fd) ? half(fd, len) : len);
}

ssize_t pwrite64(int fd, const void *bytes, size_t len, off64_t at) {
    return syscall(SYS_pwrite64, fd, bytes, is_affected(fd) ? half(fd, len) : len, at);
}
