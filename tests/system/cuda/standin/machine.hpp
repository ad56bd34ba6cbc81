// The state of a pretend machine with two GPUs, which runtime.cpp and driver.cpp expose through CUDA's two APIs.
//
// It keeps the rules of CUDA that kvferry could break:
// - A thread starts on device 0, and nearly every runtime call opens a context on the thread's device.
// - Driver calls open none, and fail on a thread that has none.
// - A batch of copies runs only when something waits for its stream, and one side of each copy must be device memory.
// - A registration of host memory is below 512 GiB and overlaps no other, and a copy lies in one registration or in none.
// - While a graph is captured, only a thread in the relaxed capture mode may register memory. Others invalidate the capture.
//
// Device memory is host memory. Kernels are counted but do not run.
#pragma once

#include <cuda.h>
#include <cuda_runtime_api.h>

#include <cstdint>
#include <cstring>
#include <deque>
#include <map>
#include <mutex>
#include <string>
#include <utility>

namespace standin {

constexpr int kNumDevices = 2;
constexpr int kCudaVersion = 13000;
constexpr size_t kMaxRegistrationBytes = (size_t{512} << 30) - 1;

// Disjoint address ranges, each of which belongs to a device.
class Ranges {
public:
    void add(uintptr_t start, size_t size, int device) { ranges_[start] = {start + size, device}; }

    // Returns the size of the range that began at `start`, or 0 if there was none.
    size_t remove(uintptr_t start) {
        auto range = ranges_.extract(start);
        return range ? range.mapped().end - start : 0;
    }

    // Returns the device if adjacent ranges cover all of the bytes, and otherwise -1.
    int find_device(uintptr_t start, size_t size = 1) const {
        auto after = ranges_.upper_bound(start);
        if (after == ranges_.begin()) return -1;
        auto [end, device] = std::prev(after)->second;
        if (end <= start) return -1;
        return start + size <= end ? device : find_device(end, start + size - end);
    }

    bool overlaps(uintptr_t start, size_t size) const {
        auto after = ranges_.lower_bound(start + size);
        return after != ranges_.begin() && std::prev(after)->second.end > start;
    }

    // Returns whether a range begins or ends inside the bytes.
    bool has_edge_in(uintptr_t start, size_t size) const {
        if (!overlaps(start, size)) return false;
        auto last = std::prev(ranges_.lower_bound(start + size));
        return last->first > start || last->second.end < start + size;
    }

private:
    struct Range {
        uintptr_t end;
        int device;
    };
    std::map<uintptr_t, Range> ranges_;
};

struct Copy {
    void* target;
    const void* source;
    size_t size;
};

struct Stream {
    std::deque<Copy> pending;
    size_t num_finished = 0;

    size_t num_queued() const { return num_finished + pending.size(); }

    void run_until(size_t position) {
        for (; num_finished < position; ++num_finished, pending.pop_front()) {
            std::memcpy(pending.front().target, pending.front().source, pending.front().size);
        }
    }
};

struct Event {
    Stream* stream = nullptr;
    size_t position = 0;
    bool is_complete = true;
};

struct Thread {
    int device = 0;
    bool has_context = false;
    int capture_mode = cudaStreamCaptureModeGlobal;
};
inline thread_local Thread thread;

struct Machine {
    std::mutex mutex;
    std::string context_openers[kNumDevices];  // the call that opened each device's context, or ""
    Stream default_streams[kNumDevices];
    Ranges device_memory, pinned_memory;
    Ranges virtual_memory;  // the device memory that cuMemMap has mapped
    std::map<std::pair<int, int>, int> attributes;  // by device and CUdevice_attribute; 0 unless a test sets them
    std::map<std::string, size_t> counts;
    bool is_capturing = false;
    size_t max_registration_bytes = kMaxRegistrationBytes, max_registrations = SIZE_MAX;  // Tests may lower them.

    // Returns whether this thread may make a call that is unsafe during a capture.
    bool admit_unsafe_call() {
        if (!is_capturing || thread.capture_mode == cudaStreamCaptureModeRelaxed) return true;
        ++counts["invalidated capture"];
        return false;
    }

    Stream& get_stream(cudaStream_t handle) {
        return handle ? *reinterpret_cast<Stream*>(handle) : default_streams[thread.device];
    }
};

// Never destroyed, because torch calls CUDA from its own static destructors.
inline Machine& machine = *new Machine;

// Holds the machine's lock for the duration of an API call, and counts the call.
struct Call {
    std::lock_guard<std::mutex> lock{machine.mutex};

    explicit Call(const char* name) { ++machine.counts[name]; }
};

// A call that makes the context of the thread's device current, and opens it if necessary.
struct CallInContext : Call {
    explicit CallInContext(const char* name) : Call(name) {
        thread.has_context = true;
        if (auto& opener = machine.context_openers[thread.device]; opener.empty()) opener = name;
    }
};

}  // namespace standin
