#include "scheduler.hpp"

#include <linux/futex.h>
#include <sys/syscall.h>
#include <unistd.h>

#include <algorithm>
#include <atomic>
#include <cerrno>
#include <cstdio>
#include <map>
#include <vector>

namespace sim {

struct Thread {
    std::atomic<int> has_turn{0};
    int host = 0;
    bool is_blocked = false;
    bool has_timed_out = false;
    const void* key = nullptr;
    Nanoseconds deadline = kNever;
    const pollfd* fds = nullptr;
    size_t num_fds = 0;
    Nanoseconds polled_for = 0;
};

namespace {

struct State {
    Thread* running = new Thread;
    std::vector<Thread*> threads{running};
    std::vector<Thread*> runnable;
    std::multimap<Nanoseconds, std::function<void()>> timers;
};

Nanoseconds current_time = 1000 * kSecond;
uint64_t random_state = 0;

// Other libraries call in before this one's constructors run, and after its destructors.
State& state() {
    static State* created = new State;
    return *created;
}

void unblock(Thread* thread, bool has_timed_out) {
    thread->is_blocked = false;
    thread->has_timed_out = has_timed_out;
    state().runnable.push_back(thread);
}

void unblock_for_descriptors() {
    static std::vector<pollfd> fds;
    static std::vector<Thread*> owners;
    fds.clear();
    owners.clear();
    for (Thread* thread : state().threads) {
        if (!thread->is_blocked) continue;
        fds.insert(fds.end(), thread->fds, thread->fds + thread->num_fds);
        owners.resize(fds.size(), thread);
    }
    timespec at_once{};
    if (syscall(SYS_ppoll, fds.data(), fds.size(), &at_once, nullptr, 0) <= 0) return;
    for (size_t i = 0; i < fds.size(); ++i) {
        auto is_same = [&](const pollfd& earlier) { return earlier.fd == fds[i].fd && earlier.revents; };
        // Of the threads that share a descriptor, one is woken at a time.
        if (fds[i].revents && owners[i]->is_blocked && std::none_of(&fds[0], &fds[i], is_same)) unblock(owners[i], false);
    }
}

void advance_time() {
    auto& timers = state().timers;
    Nanoseconds next = timers.empty() ? kNever : timers.begin()->first;
    for (Thread* thread : state().threads) next = std::min(next, thread->deadline);
    if (next == kNever) fail("all threads are blocked for ever");
    current_time = std::max(current_time, next);
}

void expire_deadlines() {
    auto& timers = state().timers;
    while (!timers.empty() && timers.begin()->first <= current_time) timers.extract(timers.begin()).mapped()();
    for (Thread* thread : state().threads)
        if (thread->is_blocked && thread->deadline <= current_time) unblock(thread, true);
}

void pass_turn() {
    auto& runnable = state().runnable;
    while (runnable.empty()) {
        expire_deadlines();
        unblock_for_descriptors();
        if (runnable.empty()) advance_time();
    }
    std::swap(runnable[draw() % runnable.size()], runnable.back());
    Thread* next = runnable.back();
    runnable.pop_back();
    bool is_other = next != state().running;
    state().running = next;
    next->has_turn = 1;
    if (is_other) syscall(SYS_futex, &next->has_turn, FUTEX_WAKE_PRIVATE, 1);
}

}  // namespace

Nanoseconds now() { return current_time += kMicrosecond; }

uint64_t draw() {
    random_state = random_state * 6364136223846793005 + 1442695040888963407;
    return random_state >> 33;
}

int get_host() { return state().running->host; }

bool block(const void* key, Nanoseconds deadline, const pollfd* fds, size_t num_fds) {
    int error = errno;
    Thread* self = state().running;
    self->is_blocked = true;
    self->key = key;
    self->deadline = deadline;
    self->fds = fds;
    self->num_fds = num_fds;
    self->polled_for = 0;
    pass_turn();
    enter_thread(self);
    errno = error;
    return !self->has_timed_out;
}

void wake(const void* key) {
    for (Thread* thread : state().threads)
        if (thread->key == key && thread->is_blocked) unblock(thread, false);
}

void sleep_for(Nanoseconds duration) { block(nullptr, now() + duration); }

void back_off(Nanoseconds min_duration) {
    Nanoseconds polled_for = state().running->polled_for;
    Nanoseconds duration = std::max(min_duration, std::clamp(polled_for, 250 * kMicrosecond, 50 * kMillisecond));
    sleep_for(duration);
    state().running->polled_for = polled_for + duration;
}

void call_at(Nanoseconds time, std::function<void()> action) { state().timers.emplace(time, std::move(action)); }

Thread* add_thread() {
    auto thread = new Thread;
    thread->host = get_host();
    state().threads.push_back(thread);
    state().runnable.push_back(thread);
    return thread;
}

void enter_thread(Thread* thread) {
    while (!thread->has_turn.exchange(0)) syscall(SYS_futex, &thread->has_turn, FUTEX_WAIT_PRIVATE, 0, nullptr);
}

void leave_thread() {
    auto& threads = state().threads;
    threads.erase(std::find(threads.begin(), threads.end(), state().running));
    pass_turn();
}

void fail(const char* what) {
    dprintf(STDERR_FILENO, "%s\n", what);
    abort();  // Python's fault handler prints every thread's stack.
}

extern "C" void sim_start(int seed, int max_seconds) {
    static int num_runs = 0;
    int run = ++num_runs;
    block(nullptr, run * 2 * max_seconds * kSecond);  // The threads and timers of the previous run end meanwhile.
    random_state = static_cast<uint64_t>(seed);
    call_at(current_time + max_seconds * kSecond, [run] {
        if (run == num_runs) fail("the run does not end");
    });
}

extern "C" void sim_enter_host(int host) { state().running->host = host; }
extern "C" int sim_get_host() { return get_host(); }

}  // namespace sim
