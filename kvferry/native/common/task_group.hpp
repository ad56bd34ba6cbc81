// The tasks of one endpoint on the process's worker threads: its connections, and helpers for large copies.
#pragma once
#include <condition_variable>
#include <mutex>
#include <utility>

#include "common/cpu_placement.hpp"
#include "common/reactor.hpp"

namespace kvferry {

class TaskGroup {
public:
    explicit TaskGroup(unsigned max_helpers) : max_helpers_(max_helpers) {}

    // Starts the task of a connection. Throws std::system_error if the process has no worker thread and can start none.
    TaskId start(TaskStep step) {
        reactor_.reserve(1);
        {
            std::lock_guard lock(mutex_);
            ++num_connections_;
        }
        return reactor_.add(std::move(step), [this] {
            reactor_.release(1);
            count_end(num_connections_);
        });
    }
    void wake(TaskId task) { reactor_.wake(task); }

    // Has another thread call `copy` until it returns false, while the caller keeps copying too. Returns false if the
    // endpoint has enough helpers or no thread is free.
    bool offer(std::function<bool()> copy) {
        {
            std::lock_guard lock(mutex_);
            if (num_helpers_ == max_helpers_) return false;
            if (!has_reserved_) reactor_.reserve(max_helpers_);
            has_reserved_ = true;
            if (reactor_.is_saturated()) return false;
            ++num_helpers_;
        }
        auto step = [copy = std::move(copy), cpu = current_cpu()](Waiter&) mutable {
            thread_local CpuMigrator migrator;
            migrator.avoid(std::exchange(cpu, 0));
            return copy() ? Next::again : Next::done;
        };
        reactor_.add(std::move(step), [this] { count_end(num_helpers_); });
        sched_yield();  // Let a thread that woke on this CPU run long enough to migrate.
        return true;
    }

    // Waits until all tasks have ended. No helper starts afterwards.
    void join() {
        std::unique_lock lock(mutex_);
        ended_.wait(lock, [&] { return !num_connections_ && !num_helpers_; });
        if (std::exchange(has_reserved_, false)) reactor_.release(max_helpers_);
        max_helpers_ = 0;
    }

private:
    void count_end(size_t& count) {
        std::lock_guard lock(mutex_);
        if (!--count) ended_.notify_all();
    }

    Reactor& reactor_ = Reactor::get_workers();
    std::mutex mutex_;
    std::condition_variable ended_;
    size_t max_helpers_;
    size_t num_connections_ = 0, num_helpers_ = 0;
    bool has_reserved_ = false;
};

}  // namespace kvferry
