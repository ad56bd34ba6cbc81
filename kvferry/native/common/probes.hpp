// Process-wide measurements for benchmarks. They are off until first read, because they cost system calls.
#pragma once
#include <atomic>

#include "common/system.hpp"

namespace kvferry::probes {

inline std::atomic<bool> enabled{false};
// CPU time that Python threads have spent in the core without the GIL.
inline std::atomic<int64_t> released_nanoseconds{0};
// When the latest inbound batch was complete, on CLOCK_MONOTONIC.
inline std::atomic<double> last_arrival{0};

inline void record_arrival() {
    if (enabled.load(std::memory_order_relaxed)) last_arrival = now();
}

// Adds the thread's CPU time during this object's lifetime to released_nanoseconds.
class ReleasedTimer {
public:
    ~ReleasedTimer() {
        if (started_) released_nanoseconds += read_clock() - started_;
    }

private:
    static int64_t read_clock() {
        timespec t;
        clock_gettime(CLOCK_THREAD_CPUTIME_ID, &t);
        return t.tv_sec * 1'000'000'000 + t.tv_nsec;
    }

    const int64_t started_ = enabled.load(std::memory_order_relaxed) ? read_clock() : 0;
};

}  // namespace kvferry::probes
