#include "common/reactor.hpp"

#include <pthread.h>
#include <sched.h>
#include <sys/epoll.h>
#include <sys/timerfd.h>

#include <thread>
#include <utility>

namespace kvferry {

namespace {

// How long a busy task keeps its thread while others may be waiting for one.
constexpr double kTurnSeconds = 200e-6;
// Enough for two TCP streams per rank of an eight-GPU host.
constexpr int kMaxWorkers = 16;
constexpr int kMaxEvents = 64;
constexpr double kRetrySeconds = 1e-3;

// The reactors are never destroyed, because their threads may outlive main(). A forked child creates its own.
std::atomic<Reactor*> workers{nullptr}, poller{nullptr};
[[maybe_unused]] const int fork_handler = pthread_atfork(nullptr, nullptr, [] { workers = poller = nullptr; });

template <typename Create>
Reactor& get_or_create(std::atomic<Reactor*>& instance, Create create) {
    Reactor* found = instance.load();
    if (found) return *found;
    std::unique_ptr<Reactor> created(create());
    return instance.compare_exchange_strong(found, created.get()) ? *created.release() : *found;
}

// Threads beyond the number of CPUs would each be woken for one task that a running thread could take next.
size_t choose_max_threads() {
    cpu_set_t cpus;
    return static_cast<size_t>(sched_getaffinity(0, sizeof cpus, &cpus) ? kMaxWorkers : std::clamp(CPU_COUNT(&cpus), 2, kMaxWorkers));
}

Fd require_fd(int fd, const char* what) {
    if (fd < 0) throw_errno(what);
    return Fd(fd);
}

// An event names a task and a descriptor. The reactor's own descriptors have the task 0.
epoll_event make_event_for(TaskId task, int fd, uint32_t events) {
    epoll_event event{};
    event.events = events;
    event.data.u64 = uint64_t{task} << 32 | static_cast<uint32_t>(fd);
    return event;
}

}  // namespace

// A watch fires once and is never removed. One that is no longer wanted costs at most one needless step.
class Reactor::TaskWaiter final : public Waiter {
public:
    TaskWaiter(Reactor& reactor, Task& task, bool is_in_a_hurry) : reactor_(reactor), id_(task.id), is_in_a_hurry_(is_in_a_hurry) {
        fired_.swap(task.fired);
    }

    void watch(int fd, short events) override {
        static_assert(POLLIN == EPOLLIN && POLLOUT == EPOLLOUT && POLLRDHUP == EPOLLRDHUP);
        epoll_event event = make_event_for(id_, fd, static_cast<uint32_t>(events) | EPOLLONESHOT);
        int epoll = reactor_.epoll_.get();
        if (epoll_ctl(epoll, EPOLL_CTL_MOD, fd, &event) == 0 || epoll_ctl(epoll, EPOLL_CTL_ADD, fd, &event) == 0) return;
        wake_at(now() + kRetrySeconds);  // The kernel is out of memory or watches.
    }
    bool may_spin() const override { return !is_in_a_hurry_ && !reactor_.is_saturated(); }

    Next run(TaskStep& step) {
        for (double turn_ends = INFINITY;; fired_.clear()) {
            due_ = INFINITY;
            if (Next next = step(*this); next != Next::again) return next;
            if (may_spin()) continue;
            double time = now();
            if (time >= (turn_ends = std::min(turn_ends, time + kTurnSeconds))) return Next::again;
        }
    }
    double due() const { return due_; }

private:
    Reactor& reactor_;
    const TaskId id_;
    const bool is_in_a_hurry_;
};

Reactor::Reactor()
    : epoll_(require_fd(epoll_create1(EPOLL_CLOEXEC), "epoll_create1")),
      signal_(make_event()),
      timer_(require_fd(timerfd_create(CLOCK_MONOTONIC, TFD_CLOEXEC), "timerfd_create")) {
    for (int fd : {signal_.get(), timer_.get()}) {  // Each edge wakes one thread, so neither has to be read.
        epoll_event event = make_event_for(0, fd, EPOLLIN | EPOLLET);
        if (epoll_ctl(epoll_.get(), EPOLL_CTL_ADD, fd, &event)) throw_errno("epoll_ctl");
    }
}

Reactor& Reactor::get_workers() {
    return get_or_create(workers, [] { return new Reactor; });
}

Reactor& Reactor::get_poller() {
    return get_or_create(poller, [] { return new Reactor; });
}

void Reactor::reserve(size_t count) {
    Lock lock(mutex_);
    max_threads_ = std::max(max_threads_, choose_max_threads());  // An earlier caller may have been pinned to one CPU.
    try {
        for (; num_threads_ < std::min(num_reserved_ + count, max_threads_); ++num_threads_) std::thread([this] { work(); }).detach();
    } catch (const std::system_error&) {  // The thread limit is reached.
        if (!num_threads_) throw;
    }
    num_reserved_ += count;
}

void Reactor::release(size_t count) {
    Lock lock(mutex_);
    num_reserved_ -= count;
    unlock_and_signal(lock);
}

TaskId Reactor::add(TaskStep step, std::function<void()> on_done) {
    Lock lock(mutex_);
    while (!++last_id_ || tasks_.count(last_id_)) {
    }
    TaskId id = last_id_;
    make_ready(tasks_[id] = Task{id, std::move(step), std::move(on_done)});
    ++num_tasks_;
    unlock_and_signal(lock);
    return id;
}

void Reactor::wake(TaskId id) {
    Lock lock(mutex_);
    auto found = tasks_.find(id);
    if (found == tasks_.end()) return;
    make_ready(found->second);
    if (found->second.state == Task::State::queued) unlock_and_signal(lock);
}

void Reactor::work() {
    pthread_setname_np(pthread_self(), "kvferry-data");
    std::vector<TaskId> held;  // Native tasks have no results for Python.
    Lock lock(mutex_);
    while (!has_surplus_thread()) {
        collect_ready(lock);
        if (!ready_.empty()) run_next(lock, held);
    }
    --num_threads_;
    unlock_and_signal(lock);
}

std::vector<TaskId> Reactor::run_until_held() {
    std::vector<TaskId> held;
    Lock lock(mutex_);
    // Tasks that always have results must not keep every caller from seeing the descriptors and timers of the others.
    if (!num_idle_ && !ready_.empty()) collect_ready(lock);
    while (true) {
        for (size_t count = ready_.size(); count && !ready_.empty(); --count) run_next(lock, held);
        if (std::exchange(is_interrupted_, false) || !held.empty()) break;
        collect_ready(lock);
    }
    unlock_and_signal(lock);
    return held;
}

void Reactor::interrupt() {
    Lock lock(mutex_);
    is_interrupted_ = true;
    unlock_and_signal(lock);
}

void Reactor::resume(TaskId id) {
    Lock lock(mutex_);
    Task& task = tasks_.at(id);
    task.state = Task::State::waiting;
    make_ready(task);
}

void Reactor::remove(TaskId id) {
    Lock lock(mutex_);
    erase(lock, tasks_.at(id));
}

// Queues the tasks whose descriptors or timers have fired. It sleeps only if no task is queued.
void Reactor::collect_ready(Lock& lock) {
    epoll_event events[kMaxEvents];
    bool sleeps = ready_.empty();
    num_idle_ += sleeps;
    lock.unlock();
    int count = epoll_wait(epoll_.get(), events, kMaxEvents, sleeps ? -1 : 0);
    lock.lock();
    num_idle_ -= sleeps;
    for (int i = 0; i < count; ++i) {
        uint64_t data = events[i].data.u64;
        int fd = static_cast<int>(static_cast<uint32_t>(data));
        if (data == static_cast<uint64_t>(signal_.get())) is_signaled_ = false;
        else if (data == static_cast<uint64_t>(timer_.get())) expire_timers();
        else if (auto found = tasks_.find(static_cast<TaskId>(data >> 32)); found != tasks_.end()) {
            found->second.fired.push_back(fd);
            make_ready(found->second);
        }
    }
}

void Reactor::run_next(Lock& lock, std::vector<TaskId>& held) {
    Task& task = *ready_.front();
    ready_.pop_front();
    task.state = Task::State::running;
    task.is_woken = false;
    // Workers share the queued tasks. A caller of the poller takes them all, so that one wake-up of Python serves them.
    bool is_worker = num_threads_;
    TaskWaiter waiter(*this, task, !is_worker && !(held.empty() && ready_.empty()));
    if (is_worker) unlock_and_signal(lock);
    else lock.unlock();
    Next next = waiter.run(task.step);
    lock.lock();
    if (next == Next::done) return erase(lock, task);
    task.state = next == Next::hold ? Task::State::held : Task::State::waiting;
    if (next == Next::hold) held.push_back(task.id);
    else if (next == Next::again || task.is_woken) make_ready(task);
    else set_timer(task, waiter.due());
}

void Reactor::erase(Lock& lock, Task& task) {
    timers_.erase({task.due, task.id});
    auto node = tasks_.extract(task.id);
    --num_tasks_;
    lock.unlock();
    node.mapped().step = nullptr;
    if (node.mapped().on_done) node.mapped().on_done();
    node = {};
    lock.lock();
}

void Reactor::make_ready(Task& task) {
    if (task.state == Task::State::running) task.is_woken = true;
    if (task.state != Task::State::waiting) return;
    task.state = Task::State::queued;
    ready_.push_back(&task);
}

// A timer only moves forward in time by firing, so a task that keeps postponing its timeout makes no system call.
void Reactor::set_timer(Task& task, double due) {
    if (due < task.due) {
        timers_.erase({task.due, task.id});
        timers_.emplace(task.due = due, task.id);
    }
    if (due >= timer_due_) return;
    itimerspec when{{}, to_timespec(std::clamp(timer_due_ = due, 1e-9, 1e15))};
    timerfd_settime(timer_.get(), TFD_TIMER_ABSTIME, &when, nullptr);
}

void Reactor::expire_timers() {
    timer_due_ = INFINITY;
    for (double time = now(); !timers_.empty(); timers_.erase(timers_.begin())) {
        Task& task = tasks_.at(timers_.begin()->second);
        if (task.due > time) return set_timer(task, task.due);
        task.due = INFINITY;
        make_ready(task);
    }
}

// Wakes one idle thread if there is something for it to do. That thread wakes the next.
void Reactor::unlock_and_signal(Lock& lock) {
    bool signals = num_idle_ && (!ready_.empty() || has_surplus_thread() || is_interrupted_) && !std::exchange(is_signaled_, true);
    lock.unlock();
    if (signals) signal_event(signal_.get());
}

}  // namespace kvferry
