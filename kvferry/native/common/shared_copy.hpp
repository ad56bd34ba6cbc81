// Divides one scatter/gather copy between its owner and a helper thread, which may join late or never.
#pragma once
#include <algorithm>
#include <atomic>
#include <condition_variable>
#include <mutex>
#include <vector>

#include "common/memory.hpp"
#include "common/system.hpp"

namespace kvferry {

class SharedCopy {
public:
    // `source`, `dst` and `extents` must stay valid until finish() returns. A helper that is later than that uses none of them.
    SharedCopy(const PeerMemory& source, uint8_t* dst, const Extent* extents, size_t count, uint64_t nbytes)
        : source_(source), dst_(dst), extents_(extents), count_(count), nbytes_(nbytes), num_uncopied_(nbytes) {}

    // Copies parts until all have been claimed.
    void work() {
        std::vector<Extent> part;
        size_t at = 0;
        uint64_t passed = 0;  // The bytes of the extents before `at`.
        for (uint64_t first, end; claim(first, end);) {
            part.clear();
            for (; at < count_ && passed < end; passed += extents_[at++].length) {
                const Extent& e = extents_[at];
                uint64_t from = std::max(first, passed);
                uint64_t to = std::min(end, passed + e.length);
                if (from < to) part.push_back({e.src + (from - passed), e.dst + (from - passed), to - from});
                if (to < passed + e.length) break;
            }
            if (Status status = source_.copy(dst_, part.data(), part.size()); status != Status::ok) status_ = status;
            if (num_uncopied_.fetch_sub(end - first) != end - first) continue;
            std::lock_guard lock(mutex_);
            copied_.notify_all();
        }
    }
    // Does the owner's share, and waits for the part that the helper is copying.
    Status finish() {
        work();
        // That part ends sooner than a wake-up would take, unless the helper has lost its CPU.
        for (double until = now() + kMaxSpinSeconds; num_uncopied_ && now() < until;) cpu_relax();
        if (num_uncopied_) {
            std::unique_lock lock(mutex_);
            copied_.wait(lock, [&] { return !num_uncopied_; });
        }
        return status_;
    }

private:
    static constexpr uint64_t kMinPartBytes = 32 << 10;
    static constexpr double kMaxSpinSeconds = 30e-6;

    // Claims a quarter of the remaining bytes, so that both threads end together without many small parts.
    bool claim(uint64_t& first, uint64_t& end) {
        first = next_.load();
        do {
            if (first == nbytes_) return false;
            uint64_t num_parts = std::max<uint64_t>(1, (nbytes_ - first) / 4 / kMinPartBytes);
            end = std::min(nbytes_, first + num_parts * kMinPartBytes);
        } while (!next_.compare_exchange_weak(first, end));
        return true;
    }

    const PeerMemory& source_;
    uint8_t* const dst_;
    const Extent* const extents_;
    const size_t count_;
    const uint64_t nbytes_;
    std::atomic<uint64_t> next_{0};
    std::atomic<uint64_t> num_uncopied_;
    std::atomic<Status> status_{Status::ok};
    std::mutex mutex_;
    std::condition_variable copied_;
};

}  // namespace kvferry
