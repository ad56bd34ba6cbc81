// Hashes pages on the process's worker threads while Python goes on. Nothing is reported: the caller later finishes the
// hasher itself, which costs nothing if the workers were faster, and so a checksum never needs a wake-up of Python.
#pragma once
#include <atomic>
#include <memory>
#include <mutex>
#include <shared_mutex>

#include "common/copying.hpp"
#include "common/deferred.hpp"
#include "common/reactor.hpp"

namespace kvferry {

// A Hasher that several threads may advance.
struct SharedHasher {
    SharedHasher(std::vector<uint64_t> offsets, std::vector<uint64_t> lengths, const std::vector<uint64_t>& ends)
        : hasher(std::move(offsets), std::move(lengths), ends) {}

    // Takes the rest of the work from the workers.
    std::vector<uint64_t> advance(const uint8_t* memory, uint32_t done, uint32_t total) {
        is_claimed = true;
        std::lock_guard lock(mutex);
        is_claimed = false;
        hasher.advance(memory, done, total);
        return hasher.get_digests();
    }

    Hasher hasher;
    std::mutex mutex;
    std::atomic<bool> is_claimed{false};  // A caller waits for the mutex.
};

// One pool's share of the worker threads. `memory` must stay mapped until close() has returned.
class HashWorkers {
public:
    // Throws std::system_error if the process has no worker thread and can start none.
    explicit HashWorkers(const uint8_t* memory) : pool_(std::make_shared<Pool>()) {
        pool_->memory = memory;
        reactor_.reserve(1);
    }
    HashWorkers(const HashWorkers&) = delete;
    ~HashWorkers() { close(); }

    // Has a worker advance `shared`, for as long as the caller keeps it.
    void start(const std::shared_ptr<SharedHasher>& shared, uint32_t done, uint32_t total) {
        auto step = [pool = pool_, weak = std::weak_ptr(shared), done, total](Waiter&) {
            std::shared_lock reading(pool->mutex);
            auto found = weak.lock();
            if (!found || found->is_claimed || pool->is_closed) return Next::done;
            std::lock_guard lock(found->mutex);
            return found->hasher.advance(pool->memory, done, total, kStepBytes) ? Next::done : Next::again;
        };
        Deferred::run([&reactor = reactor_, step] { reactor.add(step); });
    }

    // Waits for the running steps. No worker reads the memory afterwards.
    void close() {
        bool was_closed = pool_->is_closed.exchange(true);
        std::unique_lock excluding(pool_->mutex);
        if (!was_closed) reactor_.release(1);
    }

private:
    // A step takes about 50 us, which is how long it can delay a connection that needs the thread.
    static constexpr uint64_t kStepBytes = 512 << 10;

    struct Pool {
        const uint8_t* memory = nullptr;
        std::shared_mutex mutex;
        std::atomic<bool> is_closed{false};
    };

    Reactor& reactor_ = Reactor::get_workers();
    const std::shared_ptr<Pool> pool_;
};

}  // namespace kvferry
