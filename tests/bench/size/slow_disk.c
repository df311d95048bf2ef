/* A model of a disk with a fixed latency behind a small page cache, for LD_PRELOAD.
 *
 * It applies to table files. A miss of any size costs one latency, and counts in getrusage() like
 * a real one. Readahead proceeds in the background. There is no limit on IOPS.
 *
 * The benchmark sets the latency and reads the waits in the file that SLOW_DISK names.
 */
#define _GNU_SOURCE
#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/prctl.h>
#include <sys/resource.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

enum { PAGE_BYTES = 4096, CACHED_PAGES = 4096, BLOCK_BYTES = 512 };

static volatile struct { double latency_s, main_thread_waited_s; } *control;
static struct { unsigned long id; double ready_at; } cache[CACHED_PAGES]; /* direct-mapped */
static __thread long blocks_read;

__attribute__((constructor)) static void map_control(void) {
    int fd = open(getenv("SLOW_DISK"), O_RDWR);
    control = mmap(NULL, sizeof *control, PROT_READ | PROT_WRITE, MAP_SHARED, fd, 0);
    close(fd);
    prctl(PR_SET_TIMERSLACK, 1); /* the default would add 50 us to each wait */
}

/* Return the number of a table file, or 0 for any other file. */
static unsigned long table_number(int fd) {
    char link[32], path[4096] = "";
    snprintf(link, sizeof link, "/proc/self/fd/%d", fd);
    if (readlink(link, path, sizeof path - 1) < 0 || !strstr(path, ".sst")) return 0;
    return strtoul(strrchr(path, '/') + 1, NULL, 10);
}

/* Start reading the uncached pages of a range. Return the seconds until all pages are there. */
static double fetch(int fd, off_t offset, size_t size) {
    unsigned long table = control->latency_s > 0 ? table_number(fd) : 0;
    if (!table) return 0;
    struct timespec clock;
    clock_gettime(CLOCK_MONOTONIC, &clock);
    double now = clock.tv_sec + clock.tv_nsec / 1e9, wait_s = 0;
    for (size_t page = offset / PAGE_BYTES; page * PAGE_BYTES < offset + size; page++) {
        unsigned long id = table * 2654435761ul + page, at = id % CACHED_PAGES;
        if (cache[at].id != id) {
            cache[at].id = id;
            cache[at].ready_at = now + control->latency_s;
            blocks_read += PAGE_BYTES / BLOCK_BYTES;
        }
        if (cache[at].ready_at - now > wait_s) wait_s = cache[at].ready_at - now;
    }
    return wait_s;
}

ssize_t pread(int fd, void *buffer, size_t size, off_t offset) {
    double wait_s = fetch(fd, offset, size);
    if (wait_s > 0) {
        if (gettid() == getpid()) control->main_thread_waited_s += wait_s;
        usleep(wait_s * 1e6);
    }
    return syscall(SYS_pread64, fd, buffer, size, offset);
}

ssize_t pread64(int fd, void *buffer, size_t size, off64_t offset) {
    return pread(fd, buffer, size, offset);
}

ssize_t readahead(int fd, off64_t offset, size_t size) {
    fetch(fd, offset, size);
    return syscall(SYS_readahead, fd, offset, size);
}

int getrusage(__rusage_who_t who, struct rusage *usage) {
    int status = syscall(SYS_getrusage, who, usage);
    usage->ru_inblock += blocks_read;
    return status;
}
