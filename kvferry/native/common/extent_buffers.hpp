// Recycles the extent lists of large batches. malloc returns buffers of that size to the kernel, and faulting them in
// again costs more than filling them.
#pragma once
#include <mutex>
#include <vector>

#include "common/frames.hpp"

namespace kvferry {

class ExtentBuffers {
public:
    // Returns an empty list with room for `count` extents.
    static std::vector<Extent> take(size_t count) {
        std::vector<Extent> buffer;
        if (is_recycled(count)) {
            ExtentBuffers& self = get();
            std::lock_guard lock(self.mutex_);
            if (!self.spare_.empty()) buffer = std::move(self.spare_.back()), self.spare_.pop_back();
        }
        buffer.clear();
        buffer.reserve(count);
        return buffer;
    }
    static void give(std::vector<Extent> buffer) {
        ExtentBuffers& self = get();
        std::lock_guard lock(self.mutex_);
        if (self.spare_.size() < kMaxSpares) self.spare_.push_back(std::move(buffer));
    }
    static bool is_recycled(size_t capacity) { return capacity >= 1 << 12 && capacity <= 1 << 16; }

private:
    static constexpr size_t kMaxSpares = 8;

    static ExtentBuffers& get() {
        static auto* instance = new ExtentBuffers;  // Never destroyed, because link threads may outlive main().
        return *instance;
    }

    std::mutex mutex_;
    std::vector<std::vector<Extent>> spare_;
};

}  // namespace kvferry
