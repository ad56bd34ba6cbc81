// Runs the threads of a process one at a time, in a seeded order and in virtual time.
//
// A thread runs until it would block. Time jumps to the next deadline when no thread can run and no descriptor that a
// thread waits for is ready. Nothing in this library needs a lock, because only one thread runs.
#pragma once
#include <poll.h>

#include <cstdint>
#include <functional>

namespace sim {

using Nanoseconds = int64_t;
constexpr Nanoseconds kMicrosecond = 1000;
constexpr Nanoseconds kMillisecond = 1000 * kMicrosecond;
constexpr Nanoseconds kSecond = 1000 * kMillisecond;
constexpr Nanoseconds kNever = INT64_MAX;

struct Thread;

// Every reading takes a little time, so that a loop that waits for the clock ends.
Nanoseconds now();
uint64_t draw();
// Returns the simulated host of the calling thread, which new threads inherit.
int get_host();

// Blocks until wake(key) or until one of `fds` is ready, and returns true, or until the deadline.
bool block(const void* key, Nanoseconds deadline, const pollfd* fds = nullptr, size_t num_fds = 0);
void wake(const void* key);
void sleep_for(Nanoseconds duration);
// Sleeps in a polling loop, for longer each time until the thread next blocks.
void back_off(Nanoseconds min_duration = 0);
// Runs `action` between two threads' turns. It must not block.
void call_at(Nanoseconds time, std::function<void()> action);

// A parent calls add_thread(), and the new thread passes the result to enter_thread().
Thread* add_thread();
void enter_thread(Thread* thread);
void leave_thread();

// Reports a violation and ends the process.
[[noreturn]] void fail(const char* what);

}  // namespace sim
