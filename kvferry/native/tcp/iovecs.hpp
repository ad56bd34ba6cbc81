// Progress tracking for partial scatter/gather I/O.
#pragma once
#include <sys/socket.h>
#include <sys/uio.h>

#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <utility>
#include <vector>

namespace kvferry {

// Linux's limit per system call (IOV_MAX).
constexpr size_t kMaxIovecs = 1024;

// Consumes `n` bytes starting at `iov[first]`, and moves `first` past the completed entries.
inline void advance(std::vector<iovec>& iov, size_t& first, size_t n) {
    while (first < iov.size() && n >= iov[first].iov_len) n -= iov[first++].iov_len;
    if (n) {
        iov[first].iov_base = static_cast<uint8_t*>(iov[first].iov_base) + n;
        iov[first].iov_len -= n;
    }
}

// Waking up for each small segment of a payload would cost more than receiving it.
constexpr uint64_t kWakeBytes = 128 << 10;

// Returns the bytes from `iov[first]` on, counting no further than needed to reach kWakeBytes.
inline uint64_t count_wake_bytes(const std::vector<iovec>& iov, size_t first) {
    uint64_t left = 0;
    for (; first < iov.size() && left < kWakeBytes; ++first) left += iov[first].iov_len;
    return left;
}

// Sets SO_RCVLOWAT to `nbytes`, capped at kWakeBytes. `current` caches the socket's value.
inline void set_low_watermark(int sock, int& current, uint64_t nbytes) {
    int wanted = static_cast<int>(std::clamp<uint64_t>(nbytes, 1, kWakeBytes));
    if (wanted != std::exchange(current, wanted)) setsockopt(sock, SOL_SOCKET, SO_RCVLOWAT, &wanted, sizeof wanted);
}

}  // namespace kvferry
