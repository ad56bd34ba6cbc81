// State shared by all links of one endpoint.
#pragma once
#include <algorithm>
#include <array>
#include <atomic>
#include <vector>

#include "common/events.hpp"
#include "common/memory.hpp"
#include "common/spin_wait.hpp"
#include "common/task_group.hpp"
#include "common/windows.hpp"

namespace kvferry {

// Counts rejected peer requests, and frames that arrived damaged, by status.
class RejectionCounts {
public:
    void add(Status status) { counts_[static_cast<size_t>(status)].fetch_add(1, std::memory_order_relaxed); }
    std::vector<uint64_t> counts() const { return {counts_.begin(), counts_.end()}; }

private:
    std::array<std::atomic<uint64_t>, kNumStatuses> counts_{};
};

struct Context {
    explicit Context(unsigned max_copy_helpers) : windows(events), tasks(max_copy_helpers) {}

    Regions regions;
    EventQueue events;
    Windows windows;
    RejectionCounts refused;
    TaskGroup tasks;
};

// Coalesces event-queue wake-ups for small arrivals, because a wake-up costs more than a small transfer.
class ArrivalNotifier {
public:
    explicit ArrivalNotifier(EventQueue& events) : events_(events) {}
    void arrived(uint64_t nbytes) {
        if (nbytes >= kImmediateBytes) return notify();
        if (!pending_since_) pending_since_ = now();
    }
    void flush_if_due() {
        if (pending_since_ && now() - pending_since_ > kMaxDelaySeconds) notify();
    }
    void notify() {
        pending_since_ = 0;
        events_.notify();
    }
    void flush() {
        if (pending_since_) notify();
    }

private:
    // Arrivals of at least this size notify immediately. Waking the consumer for every 64 KiB write would take a CPU
    // from the copying threads and raise write latency from 7 us to 14-35 us.
    static constexpr uint64_t kImmediateBytes = 256 << 10;
    static constexpr double kMaxDelaySeconds = 100e-6;
    EventQueue& events_;
    double pending_since_ = 0;
};

}  // namespace kvferry
