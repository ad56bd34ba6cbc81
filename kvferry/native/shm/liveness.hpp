// Lets another process detect this one's death without a system call, through robust futexes in shared memory.
#pragma once
#include <linux/futex.h>

#include <atomic>
#include <cstddef>
#include <cstdint>

namespace kvferry {

// Holds a ring's `target_liveness` as a robust futex (see get_robust_list(2)). The word becomes FUTEX_OWNER_DIED when
// the process dies or this object is destroyed. It stays 0 if robust futexes are unavailable, and the peer then checks
// the socket.
class LivenessFutex {
public:
    // `ring` is the descriptor of a valid ring segment.
    explicit LivenessFutex(int ring);
    ~LivenessFutex();
    LivenessFutex(const LivenessFutex&) = delete;

private:
    uint8_t* slot_ = nullptr;
};

}  // namespace kvferry
