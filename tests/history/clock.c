/* Preloaded into a process, adds the seconds in the file $CLOCK_OFFSET to its wall clock.
 *
 * Shards call the vDSO without the C library, so libfaketime would move only a part of a node. This
 * library redirects the process's private copy of the vDSO instead. It is for x86-64. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

static const volatile long *offset;

static int shifted_clock_gettime(clockid_t clock, struct timespec *time) {
    if (syscall(SYS_clock_gettime, clock, time) != 0) return -errno;

    if (clock == CLOCK_REALTIME || clock == CLOCK_REALTIME_COARSE) time->tv_sec += *offset;
    return 0;
}

static void require(int condition, const char *step) {
    if (condition) return;

    perror(step);
    abort();
}

__attribute__((constructor)) static void install(void) {
    int file = open(getenv("CLOCK_OFFSET"), O_RDONLY);
    offset = mmap(NULL, sizeof *offset, PROT_READ, MAP_SHARED, file, 0);
    require(offset != MAP_FAILED, "mapping $CLOCK_OFFSET");
    close(file);

    /* movabs rax, target; jmp rax */
    unsigned char jump[12] = {0x48, 0xb8, [10] = 0xff, 0xe0};
    void *target = shifted_clock_gettime;
    memcpy(jump + 2, &target, sizeof target);

    void *original = dlsym(dlopen("linux-vdso.so.1", RTLD_LAZY | RTLD_NOLOAD), "__vdso_clock_gettime");
    int memory = open("/proc/self/mem", O_RDWR);
    require(pwrite(memory, jump, sizeof jump, (off_t)original) == sizeof jump, "redirecting the vDSO");
    close(memory);
}
