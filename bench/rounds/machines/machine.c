// Preloaded into a server, this library emulates a core for each thread and a disk for the process. It needs x86-64 Linux.
//
// Clocks and timeouts run `slowdown` times slower than real time. A thread that has used CPU time sleeps at its next system
// call until that work would have ended in emulated time, so a few real cores can carry many busy threads.
// An fsync only sleeps, and makes nothing durable.

#define _GNU_SOURCE
#include <dlfcn.h>
#include <elf.h>
#include <errno.h>
#include <fcntl.h>
#include <linux/futex.h>
#include <math.h>
#include <stdatomic.h>
#include <stdbool.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/auxv.h>
#include <sys/epoll.h>
#include <sys/mman.h>
#include <sys/socket.h>
#include <sys/syscall.h>
#include <sys/uio.h>
#include <time.h>
#include <unistd.h>

// All times are in nanoseconds.
#define SECOND 1000000000L
// How far a thread may be ahead of emulated time at I/O, and when it waits for or wakes another thread.
#define IO_LEAD 40000
#define HANDOVER_LEAD 10000
// How much emulated time a thread may make up for after it has waited for a real core.
#define MAX_LAG 300000
// A call that takes more real time than this has blocked.
#define BLOCKED 15000
// The standard deviation of the logarithm of an fsync's duration.
#define FSYNC_SIGMA 0.25

// The file $MACHINE_CONTROL, which the servers of a cluster share. `Control` in emulator.py has the same layout.
struct control {
    // The real time at which the emulation began, or 0 while the servers start at full speed.
    _Atomic int64_t since;
    double slowdown;
    // The share of a thread's CPU time that counts.
    double charge;
    int64_t median_fsync;
    _Atomic int64_t cpu, fsyncs, sleeps, overslept;
};

static struct control *control;
static int (*libc_clock_gettime)(clockid_t, struct timespec *);
static int64_t wall_clock_offset;
static char *patched_vdso;

static _Thread_local struct {
    // The real time at which the emulated core finishes the work charged so far.
    int64_t busy_until;
    // The real time and the thread's CPU time at the last charge.
    int64_t charged_at, charged_cpu;
    unsigned seed;
} thread __attribute__((tls_model("initial-exec")));

// This library replaces `syscall`, and allocators call that before `dlsym` is safe to use.
static long kernel(long number, long a, long b, long c, long d, long e, long f) {
    register long r10 __asm__("r10") = d;
    register long r8 __asm__("r8") = e;
    register long r9 __asm__("r9") = f;
    __asm__ volatile("syscall" : "+a"(number) : "D"(a), "S"(b), "d"(c), "r"(r10), "r"(r8), "r"(r9) : "rcx", "r11", "memory");
    if (number < 0 && number > -4096) {
        errno = -number;
        return -1;
    }
    return number;
}

static int64_t to_nanos(const struct timespec *time) {
    return time->tv_sec * SECOND + time->tv_nsec;
}

static struct timespec to_timespec(int64_t nanos) {
    return nanos < 0 ? (struct timespec){0} : (struct timespec){nanos / SECOND, nanos % SECOND};
}

static int64_t real_time(clockid_t clock) {
    struct timespec time;
    libc_clock_gettime(clock, &time);
    return to_nanos(&time);
}

static bool is_emulating(void) {
    return control && control->since;
}

// The real duration of an emulated one.
static int64_t stretch(double nanos) {
    return fmin(is_emulating() ? nanos * control->slowdown : nanos, INT64_MAX / 2);
}

int clock_gettime(clockid_t clock, struct timespec *time) {
    if (!control) {
        return kernel(SYS_clock_gettime, clock, (long)time, 0, 0, 0, 0);
    }
    bool is_wall_clock = clock == CLOCK_REALTIME || clock == CLOCK_REALTIME_COARSE;
    if (!is_wall_clock && clock != CLOCK_MONOTONIC && clock != CLOCK_MONOTONIC_COARSE) {
        return libc_clock_gettime(clock, time);
    }
    int64_t now = real_time(CLOCK_MONOTONIC);
    int64_t since = control->since;
    if (since && now > since) {
        now = since + (int64_t)((now - since) / control->slowdown);
    }
    *time = to_timespec(is_wall_clock ? now + wall_clock_offset : now);
    return 0;
}

// The real time that is left until an emulated clock shows `deadline`.
static int64_t time_until(clockid_t clock, const struct timespec *deadline) {
    struct timespec now;
    clock_gettime(clock, &now);
    return stretch((double)(deadline->tv_sec - now.tv_sec) * SECOND + (deadline->tv_nsec - now.tv_nsec));
}

// The rustix crate bypasses libc and finds the clock in the vDSO, so it gets a copy whose entry jumps to our clock.
static char *patch_vdso(void) {
    const Elf64_Ehdr *vdso = (const Elf64_Ehdr *)getauxval(AT_SYSINFO_EHDR);
    const char *entry = dlsym(dlopen("linux-vdso.so.1", RTLD_LAZY | RTLD_NOLOAD), "__vdso_clock_gettime");
    size_t size = vdso->e_shoff + vdso->e_shnum * vdso->e_shentsize;
    char *copy = mmap(NULL, size, PROT_READ | PROT_WRITE | PROT_EXEC, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
    if (!entry || copy == MAP_FAILED) {
        fputs("cannot replace the clock of the vDSO\n", stderr);
        exit(1);
    }
    // movabs rax, target; jmp rax
    unsigned char jump[12] = {0x48, 0xb8, [10] = 0xff, 0xe0};
    uintptr_t target = (uintptr_t)clock_gettime;
    memcpy(jump + 2, &target, sizeof target);
    memcpy(copy, vdso, size);
    memcpy(copy + (entry - (const char *)vdso), jump, sizeof jump);
    return copy;
}

unsigned long getauxval(unsigned long type) {
    if (type == AT_SYSINFO_EHDR && patched_vdso) {
        return (unsigned long)patched_vdso;
    }
    unsigned long (*libc_getauxval)(unsigned long) = dlsym(RTLD_NEXT, "getauxval");
    return libc_getauxval(type);
}

__attribute__((constructor)) static void start(void) {
    const char *path = getenv("MACHINE_CONTROL");
    int file = path ? open(path, O_RDWR) : -1;
    struct control *mapped = mmap(NULL, sizeof *mapped, PROT_READ | PROT_WRITE, MAP_SHARED, file, 0);
    if (mapped == MAP_FAILED) {
        perror("cannot map $MACHINE_CONTROL");
        exit(1);
    }
    close(file);
    libc_clock_gettime = dlsym(RTLD_NEXT, "clock_gettime");
    wall_clock_offset = real_time(CLOCK_REALTIME) - real_time(CLOCK_MONOTONIC);
    patched_vdso = patch_vdso();
    control = mapped;
}

// The CPU time of the sleep itself is the emulator's, and is not charged.
static void sleep_while_busy(void) {
    int saved_errno = errno;
    struct timespec end = to_timespec(thread.busy_until);
    while (kernel(SYS_clock_nanosleep, CLOCK_MONOTONIC, TIMER_ABSTIME, (long)&end, 0, 0, 0) != 0) {
    }
    errno = saved_errno;
    thread.charged_at = real_time(CLOCK_MONOTONIC);
    thread.charged_cpu = real_time(CLOCK_THREAD_CPUTIME_ID);
    control->sleeps++;
    control->overslept += thread.charged_at - thread.busy_until;
}

// Charges the thread for its CPU time, and sleeps if that puts it more than `lead` ahead of emulated time.
static void charge(int64_t lead) {
    if (!is_emulating()) {
        return;
    }
    int64_t now = real_time(CLOCK_MONOTONIC);
    int64_t limit = now + stretch(lead);
    if (!thread.charged_at) {
        thread.charged_at = thread.busy_until = now;
        thread.charged_cpu = real_time(CLOCK_THREAD_CPUTIME_ID);
        thread.seed = gettid();
    }
    // Reading the CPU time is a system call. Skip it if even constant work would have stayed within the limit.
    if (thread.busy_until + stretch((now - thread.charged_at) * control->charge) < limit) {
        return;
    }
    int64_t used = real_time(CLOCK_THREAD_CPUTIME_ID) - thread.charged_cpu;
    thread.charged_at = now;
    thread.charged_cpu += used;
    control->cpu += used;
    thread.busy_until += stretch(used * control->charge);
    if (thread.busy_until < now - stretch(MAX_LAG)) {
        thread.busy_until = now - stretch(MAX_LAG);
    } else if (thread.busy_until > limit) {
        sleep_while_busy();
    }
}

// Makes a call that may block. The emulated core is idle meanwhile, and cannot use that time for later work.
static long wait_in_kernel(long number, long a, long b, long c, long d, long e, long f) {
    if (!is_emulating()) {
        return kernel(number, a, b, c, d, e, f);
    }
    charge(HANDOVER_LEAD);
    int64_t before = real_time(CLOCK_MONOTONIC);
    long result = kernel(number, a, b, c, d, e, f);
    int64_t after = real_time(CLOCK_MONOTONIC);
    if (after - before > BLOCKED && thread.busy_until < after) {
        thread.busy_until = after;
    }
    return result;
}

static long transfer(long number, int file, const void *data, long size, long extra) {
    charge(IO_LEAD);
    return kernel(number, file, (long)data, size, extra, 0, 0);
}

int epoll_wait(int epoll, struct epoll_event *events, int count, int millis) {
    if (millis == 0) {
        return transfer(SYS_epoll_wait, epoll, events, count, 0);
    }
    struct timespec timeout = to_timespec(stretch(millis * 1e6));
    return wait_in_kernel(SYS_epoll_pwait2, epoll, (long)events, count, millis < 0 ? 0 : (long)&timeout, 0, 0);
}

// Rust's locks and parked threads call the futex through `syscall`. The other name avoids its variadic declaration.
long emulated_syscall(long number, long a, long b, long c, long d, long e, long f) __asm__("syscall");
long emulated_syscall(long number, long a, long b, long c, long d, long e, long f) {
    if (number != SYS_futex || !is_emulating()) {
        return kernel(number, a, b, c, d, e, f);
    }
    int operation = b & FUTEX_CMD_MASK;
    if (operation != FUTEX_WAIT && operation != FUTEX_WAIT_BITSET) {
        charge(HANDOVER_LEAD);
        return kernel(number, a, b, c, d, e, f);
    }
    const struct timespec *given = (const struct timespec *)d;
    struct timespec timeout;
    if (given && operation == FUTEX_WAIT) {
        timeout = to_timespec(stretch(to_nanos(given)));
    } else if (given) {
        clockid_t clock = b & FUTEX_CLOCK_REALTIME ? CLOCK_REALTIME : CLOCK_MONOTONIC;
        timeout = to_timespec(real_time(clock) + time_until(clock, given));
    }
    return wait_in_kernel(number, a, b, c, given ? (long)&timeout : 0, e, f);
}

int clock_nanosleep(clockid_t clock, int flags, const struct timespec *time, struct timespec *remaining) {
    (void)remaining;
    struct timespec left = to_timespec(flags & TIMER_ABSTIME ? time_until(clock, time) : stretch(to_nanos(time)));
    while (wait_in_kernel(SYS_nanosleep, (long)&left, (long)&left, 0, 0, 0, 0) != 0) {
    }
    return 0;
}

int sched_yield(void) {
    charge(HANDOVER_LEAD);
    return kernel(SYS_sched_yield, 0, 0, 0, 0, 0, 0);
}

// The Box-Muller transform.
static double standard_normal(void) {
    double radius = sqrt(-2 * log((rand_r(&thread.seed) + 1.0) / (RAND_MAX + 1.0)));
    return radius * cos(2 * M_PI * rand_r(&thread.seed) / RAND_MAX);
}

int fdatasync(int file) {
    (void)file;
    if (is_emulating()) {
        charge(0);
        int64_t now = real_time(CLOCK_MONOTONIC);
        int64_t duration = stretch(control->median_fsync * exp(FSYNC_SIGMA * standard_normal()));
        thread.busy_until = (thread.busy_until > now ? thread.busy_until : now) + duration;
        control->fsyncs++;
        sleep_while_busy();
    }
    return 0;
}

int fsync(int file) {
    return fdatasync(file);
}

ssize_t read(int file, void *data, size_t size) {
    return transfer(SYS_read, file, data, size, 0);
}

ssize_t recv(int socket, void *data, size_t size, int flags) {
    return transfer(SYS_recvfrom, socket, data, size, flags);
}

ssize_t write(int file, const void *data, size_t size) {
    return transfer(SYS_write, file, data, size, 0);
}

ssize_t writev(int file, const struct iovec *parts, int count) {
    return transfer(SYS_writev, file, parts, count, 0);
}

ssize_t pwrite64(int file, const void *data, size_t size, off64_t offset) {
    return transfer(SYS_pwrite64, file, data, size, offset);
}

ssize_t send(int socket, const void *data, size_t size, int flags) {
    return transfer(SYS_sendto, socket, data, size, flags);
}

ssize_t sendmsg(int socket, const struct msghdr *message, int flags) {
    return transfer(SYS_sendmsg, socket, message, flags, 0);
}
