// The queue through which an endpoint reports inbound activity to its owner.
#pragma once
#include <chrono>
#include <cmath>
#include <condition_variable>
#include <deque>
#include <iterator>
#include <mutex>
#include <string>
#include <unordered_map>
#include <utility>
#include <vector>

#include "common/frames.hpp"
#include "common/reactor.hpp"
#include "common/status.hpp"

namespace kvferry {

enum class EventKind : uint8_t { arrived = 1, quiet = 2, peer_lost = 3, note = 4, link_ended = 5 };

struct Event {
    explicit Event(EventKind kind) : kind(kind) {}

    EventKind kind;
    uint64_t link = 0;
    uint64_t window = 0;
    uint32_t epoch = 0;
    Tag tag{};
    uint64_t nbytes = 0;
    Status status = Status::ok;
    std::string data;
};

class EventQueue {
public:
    // Queues an event. Returns false and drops it if it is a note and its link has too many note bytes queued; other
    // events are bounded by the windows and batches they describe. With `notifies` false the caller must call notify()
    // later, which lets it do latency-critical work before the wake-up.
    bool push(Event event, bool notifies = true) {
        std::unique_lock lock(mutex_);
        if (event.kind == EventKind::note) {
            size_t& waiting = note_bytes_[event.link];
            if (waiting > kMaxQueuedNoteBytes) return false;
            waiting += event.data.size() + sizeof event;
        }
        events_.push_back(std::move(event));
        lock.unlock();
        if (notifies) notify();
        return true;
    }
    // Queues an event and keeps it only if `confirm()` returns true. Consumers are locked out until `confirm` returns.
    template <typename Confirm>
    bool push_if(Event event, Confirm confirm) {
        std::lock_guard lock(mutex_);
        events_.push_back(std::move(event));
        if (confirm()) return true;
        events_.pop_back();
        return false;
    }
    void notify() {
        changed_.notify_all();
        if (TaskId task = poller_task) Reactor::get_poller().wake(task);
    }
    void wake() {
        std::lock_guard lock(mutex_);
        woken_ = true;
        notify();
    }
    // Waits up to `seconds` for an event, wake() or recheck_timers(), then takes all events. Returns whether wake() was
    // called.
    bool take(double seconds, std::vector<Event>& taken) {
        std::unique_lock lock(mutex_);
        auto ready = [&] { return !events_.empty() || woken_ || timers_changed_; };
        if (std::isinf(seconds)) changed_.wait(lock, ready);
        else if (seconds > 0) changed_.wait_for(lock, std::chrono::duration<double>(std::min(seconds, 1e6)), ready);
        taken.assign(std::make_move_iterator(events_.begin()), std::make_move_iterator(events_.end()));
        events_.clear();
        note_bytes_.clear();
        timers_changed_ = false;
        return std::exchange(woken_, false);
    }
    // Interrupts take() so that its caller recomputes its next timeout.
    void recheck_timers() {
        std::lock_guard lock(mutex_);
        timers_changed_ = true;
        notify();
    }

    std::atomic<TaskId> poller_task{0};  // The consumer, if it does not wait in take().

private:
    static constexpr size_t kMaxQueuedNoteBytes = 2 << 20;  // Per link.

    std::mutex mutex_;
    std::condition_variable changed_;
    std::deque<Event> events_;
    std::unordered_map<uint64_t, size_t> note_bytes_;  // Keyed by link ID.
    bool woken_ = false;
    bool timers_changed_ = false;
};

}  // namespace kvferry
