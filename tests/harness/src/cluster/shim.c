/* Wraps some functions of the C library in a member's process: slow and failing fsyncs, a wrong wall clock, a firewall,
 * and unreadable pages. The test writes its orders into a file that is mapped here; shim.rs has the same layout. */
#define _GNU_SOURCE
#undef _FORTIFY_SOURCE /* It defines read as an inline function. */
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <netinet/in.h>
#include <stdatomic.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <sys/time.h>
#include <time.h>
#include <unistd.h>

struct control {
    /* Written by the test. */
    _Atomic int64_t fsync_delay_us;
    _Atomic int64_t fsyncs_to_fail; /* how many of the next fsyncs fail */
    _Atomic int64_t clock_offset_ns;
    _Atomic int64_t clock_rate_ppm; /* added to a rate of 1 from clock_base_ns on */
    _Atomic int64_t clock_base_ns;
    /* Written here. */
    _Atomic int64_t fsyncs_slowed;
    _Atomic int64_t fsyncs_failed;
    _Atomic int64_t clocks_changed;
};

static struct control none;
static struct control *control = &none;

__attribute__((constructor)) static void begin(void) {
    const char *path = getenv("MECHI_TEST_SHIM");
    int file = path ? open(path, O_RDWR | O_CLOEXEC) : -1;
    if (file < 0) return;
    void *mapped = mmap(NULL, sizeof(struct control), PROT_READ | PROT_WRITE, MAP_SHARED, file, 0);
    close(file);
    if (mapped != MAP_FAILED) control = mapped;
}

/* Delays an fsync if asked to; returns whether it is to fail. */
static int disturb_fsync(void) {
    int64_t delay = atomic_load(&control->fsync_delay_us);
    if (delay > 0) {
        struct timespec wait = {delay / 1000000, delay % 1000000 * 1000};
        atomic_fetch_add(&control->fsyncs_slowed, 1);
        while (nanosleep(&wait, &wait) != 0 && errno == EINTR) {
        }
    }
    int64_t left = atomic_load(&control->fsyncs_to_fail);
    while (left > 0)
        if (atomic_compare_exchange_weak(&control->fsyncs_to_fail, &left, left - 1)) {
            atomic_fetch_add(&control->fsyncs_failed, 1);
            errno = EIO;
            return 1;
        }
    return 0;
}

int fsync(int file) { return disturb_fsync() ? -1 : (int)syscall(SYS_fsync, file); }

int fdatasync(int file) { return disturb_fsync() ? -1 : (int)syscall(SYS_fdatasync, file); }

#define PAGE_BYTES 4096

/* How many of `count` bytes at `offset` a read gets, or -1. As under Linux, it stops short before a bad page, and fails
 * with EIO within it. MECHI_TEST_BAD_PAGES lists the bad pages as pairs of inode and offset. If the argument
 * `offset` is -1, the read starts at the current position of the file. */
static ssize_t readable(int file, off_t offset, size_t count) {
    char *rest = getenv("MECHI_TEST_BAD_PAGES");
    struct stat about;
    if (!rest || fstat(file, &about) != 0 || !S_ISREG(about.st_mode)) return (ssize_t)count;
    if (offset < 0) offset = lseek(file, 0, SEEK_CUR);

    while (*rest) {
        uint64_t inode = strtoull(rest, &rest, 10);
        off_t bad = (off_t)strtoull(rest, &rest, 10) / PAGE_BYTES * PAGE_BYTES;
        if (inode != about.st_ino || offset >= about.st_size || offset >= bad + PAGE_BYTES) continue;
        if (offset >= bad) {
            errno = EIO;
            return -1;
        }
        if (offset + (off_t)count > bad) count = (size_t)(bad - offset);
    }
    return (ssize_t)count;
}

ssize_t pread64(int file, void *to, size_t count, off64_t offset) {
    ssize_t allowed = readable(file, offset, count);
    return allowed < 0 ? -1 : syscall(SYS_pread64, file, to, allowed, offset);
}

ssize_t read(int file, void *to, size_t count) {
    ssize_t allowed = readable(file, -1, count);
    return allowed < 0 ? -1 : syscall(SYS_read, file, to, allowed);
}

/* Dials another port if the link MECHI_TEST_FIREWALL-PORT names one. The file MECHI_TEST_FIREWALL then records that a
 * connection was blocked. */
int connect(int socket, __CONST_SOCKADDR_ARG to, socklen_t length) {
    const char *zone = getenv("MECHI_TEST_FIREWALL");
    const struct sockaddr *any = to.__sockaddr__;
    if (!zone || any->sa_family != AF_INET) return (int)syscall(SYS_connect, socket, any, length);

    struct sockaddr_in address = *to.__sockaddr_in__;
    char rule[PATH_MAX], instead[8] = {};
    snprintf(rule, sizeof rule, "%s-%d", zone, ntohs(address.sin_port));
    if (readlink(rule, instead, sizeof instead - 1) > 0) {
        address.sin_port = htons((uint16_t)atoi(instead));
        close(open(zone, O_WRONLY | O_CREAT | O_CLOEXEC, 0600));
    }
    return (int)syscall(SYS_connect, socket, &address, sizeof address);
}

/* Changes a time of the wall clock as ordered. */
static void skew_wall_time(struct timespec *time) {
    int64_t offset = atomic_load(&control->clock_offset_ns), rate = atomic_load(&control->clock_rate_ppm);
    if (offset == 0 && rate == 0) return;
    int64_t now = (int64_t)time->tv_sec * 1000000000 + time->tv_nsec;
    now += offset + (int64_t)((__int128)(now - atomic_load(&control->clock_base_ns)) * rate / 1000000);
    time->tv_sec = now / 1000000000;
    time->tv_nsec = now % 1000000000;
    atomic_fetch_add(&control->clocks_changed, 1);
}

int clock_gettime(clockid_t clock, struct timespec *result) {
    static _Atomic(int (*)(clockid_t, struct timespec *)) real;
    static _Thread_local int is_resolving;
    int (*call)(clockid_t, struct timespec *) = atomic_load(&real);
    if (!call && !is_resolving) {
        is_resolving = 1; /* dlsym may call clock_gettime, so guard against recursion. */
        call = (int (*)(clockid_t, struct timespec *))dlsym(RTLD_NEXT, "clock_gettime");
        atomic_store(&real, call);
        is_resolving = 0;
    }
    int status = call ? call(clock, result) : (int)syscall(SYS_clock_gettime, clock, result);
    if (status == 0 && (clock == CLOCK_REALTIME || clock == CLOCK_REALTIME_COARSE)) skew_wall_time(result);
    return status;
}

time_t time(time_t *result) {
    struct timespec now = {0, 0};
    clock_gettime(CLOCK_REALTIME, &now);
    if (result) *result = now.tv_sec;
    return now.tv_sec;
}

int gettimeofday(struct timeval *restrict result, void *restrict zone) {
    (void)zone;
    struct timespec now = {0, 0};
    clock_gettime(CLOCK_REALTIME, &now);
    result->tv_sec = now.tv_sec;
    result->tv_usec = now.tv_nsec / 1000;
    return 0;
}
