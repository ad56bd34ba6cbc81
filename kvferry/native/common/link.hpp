// The transport-independent interface of a link's initiator side.
#pragma once
#include <atomic>
#include <memory>
#include <string>
#include <vector>

#include "common/batches.hpp"
#include "common/context.hpp"

namespace kvferry {

class Link : public Pollable {
public:
    explicit Link(std::shared_ptr<Context> context) : context_(std::move(context)) {}
    virtual ~Link() = default;
    Link(const Link&) = delete;

    // Submits a batch of non-empty extents. For a read, src is remote and dst is local; for a write, the reverse.
    virtual Status submit(const Request& request, std::vector<Extent> extents) = 0;
    virtual void cancel(uint64_t batch) = 0;
    virtual Status note(const std::string& data) = 0;
    // Waits up to `seconds` and appends completions to `out`. Only one thread may poll at a time.
    void poll(double seconds, std::vector<Completion>& out);
    // Like poll(), but makes no progress. The poller has already done that for a link that it holds.
    void collect(std::vector<Completion>& out) {
        woken_ = false;
        take_completions(out);
    }
    Next step(Waiter& waiter, double until) final;
    std::atomic<TaskId>& poller_task() final { return poller_task_; }
    // Closes the link. It no longer accesses local memory once this returns.
    virtual void end() = 0;
    virtual bool ended() const = 0;
    void wake() {
        woken_ = true;
        notify();
    }

protected:
    // The parts of step(), which only one thread calls at a time.
    //
    // Does the work that is ready. Returns true if there is more.
    virtual bool make_progress() = 0;
    // Returns whether a batch has completed, a connection has failed or the link has ended.
    virtual bool has_results() const = 0;
    virtual void take_completions(std::vector<Completion>& out) = 0;
    // Returns whether a reply is due so soon that busy-polling for it is cheaper than a wake-up.
    virtual bool expects_reply() const = 0;
    // Busy-polls with spinner_, and returns whether there was any activity.
    virtual bool spin() = 0;
    // Tells `waiter` what to wait for. Returns false if something has happened since make_progress().
    virtual bool begin_wait(Waiter& waiter) = 0;
    // Undoes begin_wait(). It may also be called without it.
    virtual void end_wait(const Waiter& waiter) = 0;

    bool has_news() const { return has_results() || woken_.load(std::memory_order_relaxed); }
    // Validates the extents' bounds and overlap, and stores a reference to the local region in `local`.
    Status check(const Request& request, const std::vector<Extent>& extents, RegionRef& local);
    // Runs check() and, on success, builds a sliced batch.
    Status prepare(const Request& request, std::vector<Extent>& extents, std::shared_ptr<Batch>& batch,
                   uint64_t slice_bytes = kSliceBytes);
    // Wakes the polling thread if it is asleep.
    void notify() {
        if (!sleeping_.load(std::memory_order_seq_cst)) return;
        if (TaskId task = poller_task_) Reactor::get_poller().wake(task);
        else if (has_wake_) signal_event(wake_.get());
    }

    std::shared_ptr<Context> context_;
    SpinWait spinner_{kReplySpinSeconds};

private:
    // Interrupts poll(), which creates it. Python may keep an ended link until a full garbage collection, so a link that never
    // connected or that the poller served must own no descriptor by then.
    Fd wake_;
    std::atomic<bool> has_wake_{false};
    std::atomic<TaskId> poller_task_{0};
    std::atomic<bool> sleeping_{false};
    std::atomic<bool> woken_{false};
    bool has_spun_ = false;  // Before the current wait.
};

}  // namespace kvferry
