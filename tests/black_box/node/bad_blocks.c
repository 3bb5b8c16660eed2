// Fails each pread() of the file $BAD_FILE that covers the byte $BAD_OFFSET, as a bad sector does.
#define _GNU_SOURCE
#include <errno.h>
#include <stdlib.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <unistd.h>

ssize_t pread64(int descriptor, void *buffer, size_t length, off64_t offset) {
    struct stat bad, opened;
    off64_t bad_offset = atoll(getenv("BAD_OFFSET"));

    int is_bad_file = stat(getenv("BAD_FILE"), &bad) == 0 && fstat(descriptor, &opened) == 0 &&
                      bad.st_dev == opened.st_dev && bad.st_ino == opened.st_ino;
    if (is_bad_file && offset <= bad_offset && bad_offset < offset + (off64_t)length) {
        errno = EIO;
        return -1;
    }
    return syscall(SYS_pread64, descriptor, buffer, length, offset);
}
