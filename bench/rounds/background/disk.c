// Preloaded into a server, this library gives it a disk of its own, which serves reads and writes in the order of their arrival.
//
// $DISK_CONTROL names a file with the disk's rate in MB/s, as a native 64-bit integer. While that is 0, the disk takes no time.
// Written bytes reach the disk when they are synced, and reads count if they miss the page cache. A sync makes nothing durable.

#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <stdatomic.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/resource.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

#define SECOND 1000000000L
// What a request takes besides its transfer, in nanoseconds. It does not delay other requests.
#define SYNC_LATENCY 1000000
#define TRANSFER_LATENCY 300000
#define SECTOR_BYTES 512
#define MAX_FILES 65536

static const _Atomic int64_t *megabytes_per_second;
static _Atomic int64_t busy_until;
static _Atomic int64_t unsynced[MAX_FILES];
static _Thread_local long charged_sectors;

__attribute__((constructor)) static void start(void) {
    const char *path = getenv("DISK_CONTROL");
    int file = path ? open(path, O_RDONLY) : -1;
    megabytes_per_second = mmap(NULL, sizeof *megabytes_per_second, PROT_READ, MAP_SHARED, file, 0);
    if (megabytes_per_second == MAP_FAILED) {
        perror("cannot map $DISK_CONTROL");
        exit(1);
    }
    close(file);
}

static _Atomic int64_t *unsynced_bytes(int file) {
    return &unsynced[(unsigned)file % MAX_FILES];
}

// Sleeps until the disk has transferred all earlier requests and this one.
static void transfer(int64_t bytes, int64_t latency) {
    int64_t rate = *megabytes_per_second;
    if (rate == 0) {
        return;
    }
    struct timespec time;
    clock_gettime(CLOCK_MONOTONIC, &time);
    int64_t now = time.tv_sec * SECOND + time.tv_nsec;
    int64_t before = busy_until;
    int64_t end;
    do {
        end = (before > now ? before : now) + bytes * 1000 / rate;
    } while (!atomic_compare_exchange_weak(&busy_until, &before, end));
    time = (struct timespec){(end + latency) / SECOND, (end + latency) % SECOND};
    while (clock_nanosleep(CLOCK_MONOTONIC, TIMER_ABSTIME, &time, NULL) == EINTR) {
    }
}

// The kernel's count includes read-ahead, and reads that bypass libc.
static void charge_reads(void) {
    int saved_errno = errno;
    struct rusage usage;
    if (getrusage(RUSAGE_THREAD, &usage) == 0 && usage.ru_inblock > charged_sectors) {
        transfer((usage.ru_inblock - charged_sectors) * SECTOR_BYTES, TRANSFER_LATENCY);
        charged_sectors = usage.ru_inblock;
    }
    errno = saved_errno;
}

ssize_t pread64(int file, void *data, size_t size, off64_t offset) {
    ssize_t result = syscall(SYS_pread64, file, data, size, offset);
    charge_reads();
    return result;
}

ssize_t pwrite64(int file, const void *data, size_t size, off64_t offset) {
    *unsynced_bytes(file) += size;
    return syscall(SYS_pwrite64, file, data, size, offset);
}

int sync_file_range(int file, off64_t offset, off64_t size, unsigned flags) {
    (void)offset, (void)size, (void)flags;
    transfer(atomic_exchange(unsynced_bytes(file), 0), TRANSFER_LATENCY);
    return 0;
}

int fdatasync(int file) {
    transfer(atomic_exchange(unsynced_bytes(file), 0), SYNC_LATENCY);
    return 0;
}

int fsync(int file) {
    return fdatasync(file);
}
