// Replaces the functions of libc that block, read a clock or return random bytes. Sockets and other descriptors are real.
#include <dlfcn.h>
#include <fcntl.h>
#include <pthread.h>
#include <semaphore.h>
#include <sys/epoll.h>
#include <sys/eventfd.h>
#include <sys/socket.h>
#include <sys/syscall.h>
#include <sys/timerfd.h>
#include <unistd.h>

#include <cerrno>
#include <map>

#include "scheduler.hpp"

#define FIND_REAL(name) static auto real = reinterpret_cast<decltype(&name)>(dlsym(RTLD_NEXT, #name))

namespace sim {
namespace {

// The wall clock is so far ahead of the monotonic one that a deadline shows which of them it refers to.
constexpr Nanoseconds kWallClockOffset = 1'800'000'000 * kSecond;
constexpr int kPollsPerBackOff = 64;

Nanoseconds to_duration(const timespec* time) { return std::min<int64_t>(time->tv_sec, 4'000'000'000) * kSecond + time->tv_nsec; }
Nanoseconds to_deadline(const timespec* time) { return to_duration(time) % kWallClockOffset; }
Nanoseconds after_milliseconds(int timeout) { return timeout < 0 ? kNever : now() + timeout * kMillisecond; }

int wait_for_condition(pthread_cond_t* condition, pthread_mutex_t* mutex, Nanoseconds deadline) {
    pthread_mutex_unlock(mutex);
    bool is_woken = block(condition, deadline);
    pthread_mutex_lock(mutex);
    return is_woken ? 0 : ETIMEDOUT;
}

int wait_for_semaphore(sem_t* semaphore, Nanoseconds deadline) {
    while (sem_trywait(semaphore)) {
        errno = ETIMEDOUT;
        if (!block(semaphore, deadline)) return -1;
    }
    return 0;
}

// Repeats a non-blocking poll until it finds something or the deadline passes.
template <typename Poll>
int repeat_poll(const pollfd* fds, size_t num_fds, Nanoseconds deadline, Poll poll_once) {
    static thread_local int num_polls = 0;
    if (++num_polls % kPollsPerBackOff == 0) back_off();  // A descriptor that stays ready must not stop the other threads.
    while (true) {
        long count = poll_once();
        if (count || now() >= deadline) return static_cast<int>(count);
        num_polls = 0;
        block(nullptr, deadline, fds, num_fds);
    }
}

int poll_until(pollfd* fds, nfds_t num_fds, Nanoseconds deadline) {
    timespec at_once{};
    return repeat_poll(fds, num_fds, deadline, [&] { return syscall(SYS_ppoll, fds, num_fds, &at_once, nullptr, 0); });
}

// Returns whether a receive that found no data should be repeated.
bool wait_for_data(int fd, int flags) {
    if (errno != EAGAIN || flags & MSG_DONTWAIT || fcntl(fd, F_GETFL) & O_NONBLOCK) return false;
    timeval timeout{};
    socklen_t size = sizeof timeout;
    getsockopt(fd, SOL_SOCKET, SO_RCVTIMEO, &timeout, &size);
    Nanoseconds duration = timeout.tv_sec * kSecond + timeout.tv_usec * kMicrosecond;
    pollfd readable{fd, POLLIN, 0};
    return block(nullptr, duration ? now() + duration : kNever, &readable, 1);
}

struct Start {
    Thread* thread;
    void* (*function)(void*);
    void* argument;
    bool has_ended = false;
};
std::map<pthread_t, Start*> starts;

void end_thread(void* start) {
    static_cast<Start*>(start)->has_ended = true;
    wake(start);
    leave_thread();
}

void* run_thread(void* argument) {
    auto start = static_cast<Start*>(argument);
    enter_thread(start->thread);
    // The destructor of a key runs after those of thread-local variables, which still need the thread's turn.
    static pthread_key_t key;
    [[maybe_unused]] static int created = pthread_key_create(&key, end_thread);
    pthread_setspecific(key, start);
    return start->function(start->argument);
}

}  // namespace
}  // namespace sim

using namespace sim;

extern "C" {

int clock_gettime(clockid_t clock, timespec* out) {
    Nanoseconds time = now() + (clock == CLOCK_REALTIME ? kWallClockOffset : 0);
    *out = {time / kSecond, time % kSecond};
    return 0;
}

ssize_t getrandom(void* out, size_t nbytes, unsigned) {
    for (size_t i = 0; i < nbytes; ++i) static_cast<uint8_t*>(out)[i] = static_cast<uint8_t>(draw());
    return static_cast<ssize_t>(nbytes);
}

int sched_yield() {
    back_off();
    return 0;
}

int nanosleep(const timespec* duration, timespec*) {
    back_off(to_duration(duration));
    return 0;
}

int clock_nanosleep(clockid_t, int flags, const timespec* time, timespec*) {
    block(nullptr, flags & TIMER_ABSTIME ? to_deadline(time) : now() + to_duration(time));
    return 0;
}

int timerfd_create(int, int) { return eventfd(0, EFD_CLOEXEC); }

int timerfd_settime(int fd, int flags, const itimerspec* when, itimerspec*) {
    static std::map<int, Nanoseconds> deadlines;
    Nanoseconds deadline = to_duration(&when->it_value) + (flags & TFD_TIMER_ABSTIME ? 0 : now());
    deadlines[fd] = deadline;
    call_at(deadline, [=] {
        if (deadlines[fd] == deadline) eventfd_write(fd, 1);
    });
    return 0;
}

int pthread_create(pthread_t* id, const pthread_attr_t* attributes, void* (*function)(void*), void* argument) {
    FIND_REAL(pthread_create);
    auto start = new Start{add_thread(), function, argument};
    if (real(id, attributes, run_thread, start)) fail("cannot start a thread");
    starts[*id] = start;
    return 0;
}

int pthread_join(pthread_t id, void** result) {
    FIND_REAL(pthread_join);
    while (!starts[id]->has_ended) block(starts[id], kNever);
    return real(id, result);
}

int pthread_mutex_lock(pthread_mutex_t* mutex) {
    while (pthread_mutex_trylock(mutex)) block(mutex, kNever);
    return 0;
}

int pthread_mutex_unlock(pthread_mutex_t* mutex) {
    FIND_REAL(pthread_mutex_unlock);
    wake(mutex);
    return real(mutex);
}

int pthread_cond_wait(pthread_cond_t* condition, pthread_mutex_t* mutex) { return wait_for_condition(condition, mutex, kNever); }

int pthread_cond_timedwait(pthread_cond_t* condition, pthread_mutex_t* mutex, const timespec* time) {
    return wait_for_condition(condition, mutex, to_deadline(time));
}

int pthread_cond_clockwait(pthread_cond_t* condition, pthread_mutex_t* mutex, clockid_t, const timespec* time) {
    return wait_for_condition(condition, mutex, to_deadline(time));
}

int pthread_cond_broadcast(pthread_cond_t* condition) {
    wake(condition);
    return 0;
}

int pthread_cond_signal(pthread_cond_t* condition) { return pthread_cond_broadcast(condition); }

int sem_wait(sem_t* semaphore) { return wait_for_semaphore(semaphore, kNever); }
int sem_timedwait(sem_t* semaphore, const timespec* time) { return wait_for_semaphore(semaphore, to_deadline(time)); }
int sem_clockwait(sem_t* semaphore, clockid_t, const timespec* time) { return wait_for_semaphore(semaphore, to_deadline(time)); }

int sem_post(sem_t* semaphore) {
    FIND_REAL(sem_post);
    wake(semaphore);
    return real(semaphore);
}

int poll(pollfd* fds, nfds_t num_fds, int timeout) { return poll_until(fds, num_fds, after_milliseconds(timeout)); }

int ppoll(pollfd* fds, nfds_t num_fds, const timespec* timeout, const sigset_t*) {
    return poll_until(fds, num_fds, timeout ? now() + to_duration(timeout) : kNever);
}

// Builds with _FORTIFY_SOURCE call these instead.
int __poll_chk(pollfd* fds, nfds_t num_fds, int timeout, size_t) { return poll(fds, num_fds, timeout); }
int __ppoll_chk(pollfd* fds, nfds_t num_fds, const timespec* timeout, const sigset_t* mask, size_t) {
    return ppoll(fds, num_fds, timeout, mask);
}

int epoll_wait(int fd, epoll_event* events, int max_events, int timeout) {
    pollfd readable{fd, POLLIN, 0};
    auto poll_once = [&] { return syscall(SYS_epoll_pwait, fd, events, max_events, 0, nullptr, 0); };
    return repeat_poll(&readable, 1, after_milliseconds(timeout), poll_once);
}

ssize_t recv(int fd, void* buffer, size_t nbytes, int flags) {
    while (true) {
        ssize_t result = syscall(SYS_recvfrom, fd, buffer, nbytes, flags | MSG_DONTWAIT, nullptr, nullptr);
        if (result >= 0 || !wait_for_data(fd, flags)) return result;
    }
}

ssize_t recvmsg(int fd, msghdr* message, int flags) {
    while (true) {
        ssize_t result = syscall(SYS_recvmsg, fd, message, flags | MSG_DONTWAIT);
        if (result >= 0 || !wait_for_data(fd, flags)) return result;
    }
}

}  // extern "C"
