// Collects the system calls that a Python thread causes for all ranks of a request, and makes them together without the GIL.
//
// Releasing the GIL for each would pass it to the thread that the call wakes, and back again, several times per rank.
#pragma once
#include <functional>
#include <utility>
#include <vector>

namespace kvferry {

// The deferred work of the calling thread.
class Deferred {
public:
    // Runs `work` now, or at the next flush() if the thread is deferring. It must own whatever it uses.
    template <typename Work>
    static void run(Work work) {
        if (is_deferring_) pending_.emplace_back(std::move(work));
        else work();
    }
    static bool is_deferring() { return is_deferring_; }
    static bool has_work() { return !pending_.empty(); }
    static void flush() {
        for (auto& work : std::exchange(pending_, {})) work();
    }

    // Turns deferring on or off for its lifetime.
    class Scope {
    public:
        explicit Scope(bool is_deferring) : was_deferring_(std::exchange(is_deferring_, is_deferring)) {}
        Scope(const Scope&) = delete;
        ~Scope() { is_deferring_ = was_deferring_; }

    private:
        const bool was_deferring_;
    };

private:
    static inline thread_local bool is_deferring_ = false;
    static inline thread_local std::vector<std::function<void()>> pending_;
};

}  // namespace kvferry
