// Adaptive busy-polling. The spin budget stays high while work arrives promptly and decays while it does not.
#pragma once
#include <sched.h>

#include <algorithm>
#include <cstdint>

#include "common/cpu_placement.hpp"
#include "common/system.hpp"

namespace kvferry {

// The initiator spins longer for a reply than the target does for a command. Otherwise, once both sleep, each waits out
// the other's wake-up latency, concludes that spinning does not pay, and keeps sleeping.
constexpr double kReplySpinSeconds = 200e-6;
constexpr double kCommandSpinSeconds = 50e-6;

class SpinWait {
public:
    explicit SpinWait(double max_seconds) : max_seconds_(max_seconds), budget_(max_seconds) {}

    // Polls `found()` until it returns true or the budget runs out, and returns its last result. Yields after every
    // `burst` polls, because the peer may be waiting for this CPU.
    template <typename Found>
    bool spin(Found found, int burst) {
        return spin(found, burst, [] { sched_yield(); });
    }
    // Like spin(), for cheap polls of shared memory. `peer_cpu` is where the peer last ran, or 0 if it is asleep.
    //
    // A yield suspends polling for about 0.9 us, so it happens only every 128 polls (about 3 us). If the peer shares
    // this CPU, spinning only delays it, so every poll yields.
    template <typename Found>
    bool spin_for_peer(uint32_t peer_cpu, Found found) {
        if (peer_cpu == current_cpu()) return spin(found, 1);
        return spin(found, 128, [this, peer_cpu] { yield_with_backoff(peer_cpu); });
    }
    // Adapts the budget after a blocking wait: restores it if spinning would have been cheaper, and halves it
    // otherwise. A wake-up alone takes 30 to 100 us.
    void record_sleep() {
        budget_ = now() - started_ < max_seconds_ + kWakeUpSeconds ? max_seconds_ : std::max(budget_ / 2, kMinSpinSeconds);
    }

private:
    template <typename Found, typename Yield>
    bool spin(Found found, int burst, Yield yield) {
        started_ = now();
        double until = started_ + budget_;
        do {
            for (int i = 0; i < burst; ++i) {
                if (found()) {
                    budget_ = max_seconds_;
                    return true;
                }
                cpu_relax();
            }
            yield();
        } while (now() < until);
        return false;
    }
    // Yielding to a CPU-bound process loses a whole time slice of 3 to 4 ms, so one slow yield suspends yielding for a
    // while. A sleeping peer may wake on this CPU meanwhile. A short sleep lets it run, after which this thread
    // preempts the CPU-bound one.
    void yield_with_backoff(uint32_t peer_cpu) {
        double before = now();
        if (before < backoff_until_) {
            timespec moment = to_timespec(1e-6);
            if (!peer_cpu) nanosleep(&moment, nullptr);
            return;
        }
        sched_yield();
        double after = now();
        if (after - before > kSlowYieldSeconds) backoff_until_ = after + kBackoffSeconds;
    }

    static constexpr double kMinSpinSeconds = 1e-6;
    static constexpr double kWakeUpSeconds = 100e-6;
    static constexpr double kSlowYieldSeconds = 500e-6;
    static constexpr double kBackoffSeconds = 100e-3;
    const double max_seconds_;
    double budget_;
    double started_ = 0;
    double backoff_until_ = 0;
};

}  // namespace kvferry
