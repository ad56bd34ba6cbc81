// Runs any number of connections on a bounded number of threads.
//
// A task is a function that does a short step of work without waiting for a peer, and says what it waits for next. Only
// one thread runs a task at a time, but any thread may run its next step. A step may also run for no reason.
#pragma once
#include <algorithm>
#include <atomic>
#include <deque>
#include <functional>
#include <memory>
#include <mutex>
#include <set>
#include <unordered_map>
#include <vector>

#include "common/system.hpp"

namespace kvferry {

// What happens after a step.
enum class Next {
    again,  // More work is ready. Other tasks may run first.
    wait,   // Run again when a watched descriptor is ready, the wake-up time has come, or the task is woken.
    hold,   // The task has results for Python, and does not run until Reactor::resume().
    done,
};

// A step's view of the thread that runs it.
class Waiter {
public:
    // Ends the next wait once `fd` is ready for `events`, as in poll(2). Watch it again before every wait.
    virtual void watch(int fd, short events) = 0;
    // Returns whether the step may busy-poll, which it must not while other tasks need its thread.
    virtual bool may_spin() const = 0;
    // Ends the next wait at `time` on CLOCK_MONOTONIC, or earlier.
    void wake_at(double time) { due_ = std::min(due_, time); }
    // Returns whether `fd` ended the wait before this step.
    bool has_fired(int fd) const { return std::find(fired_.begin(), fired_.end(), fd) != fired_.end(); }

protected:
    ~Waiter() = default;

    double due_ = INFINITY;
    std::vector<int> fired_;
};

using TaskId = uint32_t;  // Never 0.
using TaskStep = std::function<Next(Waiter&)>;

class Reactor {
public:
    // Returns the process's reactor for native work. It has one thread per reservation, up to a limit.
    static Reactor& get_workers();
    // Returns the process's reactor that has no threads of its own, and is run by the callers of run_until_held().
    static Reactor& get_poller();

    // Starts threads for `count` more tasks. Throws std::system_error if there is no thread and none can be started.
    void reserve(size_t count);
    void release(size_t count);

    // Adds a task, whose first step runs at once. `on_done` is called after `step` has been destroyed.
    TaskId add(TaskStep step, std::function<void()> on_done = nullptr);
    // Makes sure that a step of the task begins after this call. Does nothing if the task has ended.
    void wake(TaskId id);
    // Returns whether a task that became ready now would have to wait for a thread.
    bool is_saturated() const { return !num_idle_ && num_tasks_ > std::max<size_t>(1, num_threads_); }

    // Runs the ready tasks until at least one is held, and returns those that are. It may return none after interrupt().
    std::vector<TaskId> run_until_held();
    // Makes one current or future call of run_until_held() return, once it has run the ready tasks.
    void interrupt();
    // Continues a held task. The caller must then call run_until_held() or interrupt().
    void resume(TaskId id);
    // Removes a held task.
    void remove(TaskId id);

private:
    struct Task {
        enum class State { waiting, queued, running, held };

        TaskId id;
        TaskStep step;
        std::function<void()> on_done;
        State state = State::waiting;
        bool is_woken = false;  // While it was running.
        double due = INFINITY;  // Its entry in timers_.
        std::vector<int> fired;
    };
    class TaskWaiter;
    using Lock = std::unique_lock<std::mutex>;

    Reactor();
    void work();
    // These require mutex_. Those that take the lock release it meanwhile.
    void collect_ready(Lock& lock);
    void run_next(Lock& lock, std::vector<TaskId>& held);
    void erase(Lock& lock, Task& task);
    void make_ready(Task& task);
    void set_timer(Task& task, double due);
    void expire_timers();
    bool has_surplus_thread() const { return num_threads_ > std::min(num_reserved_, max_threads_); }
    void unlock_and_signal(Lock& lock);

    const Fd epoll_, signal_, timer_;
    std::mutex mutex_;
    std::unordered_map<TaskId, Task> tasks_;
    std::deque<Task*> ready_;
    size_t max_threads_ = 0;
    std::set<std::pair<double, TaskId>> timers_;
    double timer_due_ = INFINITY;  // When timer_ fires.
    TaskId last_id_ = 0;
    size_t num_reserved_ = 0;
    bool is_signaled_ = false, is_interrupted_ = false;
    std::atomic<size_t> num_threads_{0}, num_idle_{0}, num_tasks_{0};  // Also read without the lock.
};

// A link or an endpoint whose results Python collects. Python either waits for one alone, or lets the poller serve many.
class Pollable {
public:
    // Makes progress. Returns `hold` once there are results or the time `until` has come.
    virtual Next step(Waiter& waiter, double until) = 0;
    // Returns the object's task in the poller, which is 0 if it has none.
    virtual std::atomic<TaskId>& poller_task() = 0;

protected:
    ~Pollable() = default;
};

}  // namespace kvferry
