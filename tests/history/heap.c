/* Preloaded into a node or sidecar, keeps the bytes that it has allocated in the file $HEAP_REPORTS/PID.
 *
 * Resident memory would hide a small leak: free memory in glibc's arenas and the used part of each
 * buffer pool grow for hours. */
#define _GNU_SOURCE
#include <fcntl.h>
#include <malloc.h>
#include <pthread.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <unistd.h>

static void require(int condition, const char *step) {
    if (condition) return;

    perror(step);
    abort();
}

static void *report(void *mapping) {
    volatile size_t *allocated = mapping;

    for (;;) {
        struct mallinfo2 heap = mallinfo2();
        *allocated = heap.uordblks + heap.hblkhd;
        sleep(1);
    }
    return NULL;
}

__attribute__((constructor)) static void start_reports(int argc, char **argv) {
    /* The commands of jobs inherit this library, too. */
    if (argc < 2 || (strcmp(argv[1], "serve") != 0 && strcmp(argv[1], "sidecar") != 0)) return;

    char path[4096];
    snprintf(path, sizeof path, "%s/%d", getenv("HEAP_REPORTS"), getpid());
    int file = open(path, O_RDWR | O_CREAT, 0600);
    require(ftruncate(file, sizeof(size_t)) == 0, "creating a file in $HEAP_REPORTS");

    void *mapping = mmap(NULL, sizeof(size_t), PROT_WRITE, MAP_SHARED, file, 0);
    require(mapping != MAP_FAILED, "mapping the report");
    close(file);

    /* The thread must not take the signals that the process waits for. */
    sigset_t signals;
    sigfillset(&signals);
    pthread_attr_t attributes;
    pthread_attr_init(&attributes);
    pthread_attr_setsigmask_np(&attributes, &signals);

    pthread_t thread;
    require(pthread_create(&thread, &attributes, report, mapping) == 0, "starting the reports");
}
