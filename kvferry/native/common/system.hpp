// Wrappers for file descriptors, eventfds, the clock and poll().
#pragma once
#include <poll.h>
#include <sys/eventfd.h>
#include <sys/socket.h>
#include <sys/uio.h>
#include <time.h>
#include <unistd.h>
#include <fcntl.h>

#include <cerrno>
#include <cmath>
#include <cstdint>
#include <stdexcept>
#include <string>
#include <system_error>

namespace kvferry {

// Returns CLOCK_MONOTONIC in seconds, the same clock as Python's time.monotonic().
inline double now() {
    timespec t;
    clock_gettime(CLOCK_MONOTONIC, &t);
    return static_cast<double>(t.tv_sec) + 1e-9 * static_cast<double>(t.tv_nsec);
}

inline void cpu_relax() {
#if defined(__x86_64__)
    __builtin_ia32_pause();
#elif defined(__aarch64__)
    asm volatile("yield");
#endif
}

[[noreturn]] inline void throw_errno(const char* what) { throw std::system_error(errno, std::generic_category(), what); }

// Owns a file descriptor.
class Fd {
public:
    Fd() = default;
    explicit Fd(int fd) : fd_(fd) {}
    Fd(const Fd&) = delete;
    Fd& operator=(const Fd&) = delete;
    Fd(Fd&& other) noexcept : fd_(other.fd_) { other.fd_ = -1; }
    Fd& operator=(Fd&& other) noexcept {
        if (this != &other) {
            reset();
            fd_ = other.fd_;
            other.fd_ = -1;
        }
        return *this;
    }
    ~Fd() { reset(); }

    static Fd copy_of(int fd) {
        int duplicate = fcntl(fd, F_DUPFD_CLOEXEC, 3);
        if (duplicate < 0) throw_errno("dup");
        return Fd(duplicate);
    }
    int get() const { return fd_; }
    int release() {
        int fd = fd_;
        fd_ = -1;
        return fd;
    }
    explicit operator bool() const { return fd_ >= 0; }
    void reset() {
        if (fd_ >= 0) close(fd_);
        fd_ = -1;
    }

private:
    int fd_ = -1;
};

inline Fd make_event() {
    int fd = eventfd(0, EFD_CLOEXEC | EFD_NONBLOCK);
    if (fd < 0) throw_errno("eventfd");
    return Fd(fd);
}

inline void signal_event(int fd) {
    uint64_t one = 1;
    [[maybe_unused]] ssize_t done = write(fd, &one, sizeof one);  // A full eventfd is already signaled.
}

// Signals an eventfd shared with a peer. Polls first, because the peer may have made it blocking and filled it.
inline void signal_shared_event(int fd) {
    pollfd p{fd, POLLOUT, 0};
    if (poll(&p, 1, 0) == 1) signal_event(fd);
}

// Resets an eventfd without blocking, even if a peer has made it blocking and drained it.
inline void clear_event(int fd) {
    uint64_t count;
    iovec into{&count, sizeof count};
    [[maybe_unused]] ssize_t done = preadv2(fd, &into, 1, -1, RWF_NOWAIT);
}

// Converts seconds to a poll(2) timeout, rounding up so that it never expires early. Infinity becomes -1.
inline int poll_milliseconds(double seconds) {
    if (std::isinf(seconds)) return -1;
    if (seconds <= 0) return 0;
    if (seconds > 1e6) return 1'000'000'000;
    return static_cast<int>(std::ceil(seconds * 1e3));
}

inline timespec to_timespec(double seconds) {
    if (seconds < 0) seconds = 0;
    timespec t;
    t.tv_sec = static_cast<time_t>(seconds);
    t.tv_nsec = static_cast<long>((seconds - static_cast<double>(t.tv_sec)) * 1e9);
    return t;
}

// Polls with sub-millisecond resolution. Pass infinity to wait without a timeout.
inline int wait_for(pollfd* fds, nfds_t count, double seconds) {
    if (std::isinf(seconds) || seconds > 1e6) return ppoll(fds, count, nullptr, nullptr);
    timespec t = to_timespec(seconds);
    return ppoll(fds, count, &t, nullptr);
}

// Returns whether the socket's peer is still connected.
inline bool is_open(int sock) {
    pollfd p{sock, POLLRDHUP, 0};
    return poll(&p, 1, 0) == 0;
}

}  // namespace kvferry
