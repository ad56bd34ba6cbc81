// Moves threads that should run in parallel onto different CPUs.
#pragma once
#include <sched.h>

#include <array>
#include <atomic>
#include <cstdint>

#include "common/system.hpp"

namespace kvferry {

// Returns the current CPU number plus one, so that 0 in fresh shared memory means "unknown".
inline uint32_t current_cpu() { return static_cast<uint32_t>(sched_getcpu()) + 1; }

// Migrates one thread away from a contended CPU. When few CPUs are idle, Linux wakes a thread on its waker's CPU and is
// slow to rebalance, so two cooperating threads end up time-sharing. Each instance must be used by a single thread.
class CpuMigrator {
public:
    // Migrates the calling thread if it is running on `cpu`.
    void avoid(uint32_t cpu) {
        if (cpu == current_cpu()) migrate([&](uint32_t other) { return other != cpu; });
    }
    // Migrates to a CPU that satisfies `eligible`, then restores the affinity mask. Returns false if there is no such
    // CPU or the previous attempt was too recent.
    template <typename Eligible>
    bool migrate(Eligible eligible) {
        double time = now();
        if (time < last_attempt_ + kCooldownSeconds) return false;
        last_attempt_ = time;
        cpu_set_t all, wanted;
        if (sched_getaffinity(0, sizeof all, &all) != 0) return false;
        CPU_ZERO(&wanted);
        for (uint32_t cpu = 0; cpu < CPU_SETSIZE; ++cpu)
            if (CPU_ISSET(cpu, &all) && eligible(cpu + 1)) CPU_SET(cpu, &wanted);
        if (CPU_COUNT(&wanted) == 0 || sched_setaffinity(0, sizeof wanted, &wanted) != 0) return false;
        sched_setaffinity(0, sizeof all, &all);
        return true;
    }

private:
    static constexpr double kCooldownSeconds = 1e-3;
    double last_attempt_ = 0;
};

// Spreads a group of transfer threads over the CPUs. The scheduler can otherwise leave them stacked on one CPU for a
// whole transfer, which nearly halves TCP throughput on a two-core host.
class CpuBalancer {
public:
    // One thread of the group. It occupies a CPU from mark_busy() until mark_idle().
    class Worker {
    public:
        explicit Worker(CpuBalancer& balancer) : balancer_(balancer) {}
        ~Worker() { mark_idle(); }
        // Migrates to a free CPU if another worker is on this one. Call it periodically, since the scheduler also moves
        // threads.
        void mark_busy() {
            update_cpu();
            if (cpu_ && balancer_.num_busy_[cpu_] > 1 &&
                migrator_.migrate([&](uint32_t cpu) { return !balancer_.num_busy_[cpu]; }))
                update_cpu();
        }
        void mark_idle() {
            if (cpu_) --balancer_.num_busy_[cpu_];
            cpu_ = 0;
        }

    private:
        void update_cpu() {
            uint32_t here = current_cpu();
            if (here == cpu_) return;
            mark_idle();
            if (here >= kMaxCpus) return;
            cpu_ = here;
            ++balancer_.num_busy_[cpu_];
        }

        CpuBalancer& balancer_;
        CpuMigrator migrator_;
        uint32_t cpu_ = 0;
    };

private:
    static constexpr uint32_t kMaxCpus = CPU_SETSIZE + 1;
    std::array<std::atomic<uint32_t>, kMaxCpus> num_busy_{};
};

}  // namespace kvferry
