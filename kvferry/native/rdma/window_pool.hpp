// The memory windows of one endpoint on one protection domain. Its rails share them, so their number does not grow with
// the number of peers. A window belongs to a queue pair only while it is bound.
#pragma once
#include <algorithm>
#include <atomic>
#include <fstream>
#include <map>
#include <memory>
#include <mutex>
#include <string>
#include <vector>

#include "rdma/verbs.hpp"

namespace kvferry {

class WindowPool {
public:
    // No grant starts while this many windows are bound. One that has started may still bind windows on its other rails,
    // because it would otherwise never end.
    static constexpr size_t kMaxBound = 4096;
    // The limit for a link that already has windows, so that a frozen peer leaves some to the others.
    static constexpr size_t kMaxBoundForMore = 3072;
    // The most windows that are allocated ahead of use. It is also the limit for binding more than kMaxKeys to a grant.
    static constexpr size_t kMaxSpares = 2048;

    // Returns the pool of `endpoint` on `domain`. Release it before the domain is destroyed.
    static std::shared_ptr<WindowPool> get(const void* endpoint, ibv_pd* domain) {
        static std::mutex mutex;
        static auto& pools = *new std::map<std::pair<const void*, ibv_pd*>, std::weak_ptr<WindowPool>>;
        std::lock_guard lock(mutex);
        for (auto it = pools.begin(); it != pools.end();) it = it->second.expired() ? pools.erase(it) : std::next(it);
        auto& known = pools[{endpoint, domain}];
        auto pool = known.lock();
        if (!pool) known = pool = std::make_shared<WindowPool>(domain);
        return pool;
    }
    explicit WindowPool(ibv_pd* domain) : domain_(domain), is_soft_roce_(is_soft_roce(domain->context->device)) {}
    ~WindowPool() {
        for (ibv_mw* window : spares_) ibv_dealloc_mw(window);
    }

    // Returns the lowest serial number of a window that may be bound to a queue pair that has just been created.
    // The kernel destroys a killed process's objects from the newest to the oldest, and soft-RoCE blocks for about a
    // minute on a queue pair that still has a window. There, a window must therefore be newer than its queue pair.
    uint64_t get_min_serial() const { return is_soft_roce_ ? next_serial_.load() : 0; }

    // Asks for `count` spares for each of `num_rails`, of which only a few are expected to bind windows at once.
    void want(size_t count, size_t num_rails) {
        std::lock_guard lock(mutex_);
        num_wanted_ = std::max(num_wanted_, std::min(count * std::min(num_rails, kMaxActiveRails), kMaxSpares));
    }
    // Allocates one spare, because that takes a firmware command, or frees a surplus one. Returns whether it did either.
    bool adjust() {
        std::unique_lock lock(mutex_);
        size_t total = spares_.size() + num_allocating_ + num_bound_;
        if (total > kMaxBound && !spares_.empty()) {
            ibv_mw* window = spares_.back();
            spares_.pop_back();
            lock.unlock();
            deallocate(window);
            return true;
        }
        if (total >= kMaxBound || spares_.size() + num_allocating_ >= num_wanted_) return false;
        ++num_allocating_;
        lock.unlock();
        ibv_mw* window = allocate();
        lock.lock();
        --num_allocating_;
        if (window) spares_.push_back(window);
        else num_wanted_ = 0;
        return window;
    }
    // Returns how many windows a grant can have without an allocation.
    size_t count_available() {
        std::lock_guard lock(mutex_);
        return num_bound_ < kMaxSpares ? spares_.size() : 0;
    }

    // Sets kMaxKeys windows aside until end_admission(), or returns false if `limit` would be exceeded.
    bool admit(size_t limit) {
        std::lock_guard lock(mutex_);
        if (num_bound_ + num_admitted_ + kMaxKeys > limit) return false;
        num_admitted_ += kMaxKeys;
        return true;
    }
    void end_admission() {
        std::lock_guard lock(mutex_);
        num_admitted_ -= kMaxKeys;
    }

    // Returns `count` windows to bind, or fewer if the device has no more. Replaces spares below `min_serial`.
    std::vector<ibv_mw*> take(size_t count, uint64_t min_serial) {
        std::unique_lock lock(mutex_);
        size_t num_left = spares_.size() - std::min(count, spares_.size());
        std::vector<ibv_mw*> windows(spares_.begin() + static_cast<ptrdiff_t>(num_left), spares_.end());
        spares_.resize(num_left);
        num_bound_ += count;
        auto is_usable = [&](ibv_mw* window) { return !min_serial || serials_[window] >= min_serial; };
        auto first_old = std::partition(windows.begin(), windows.end(), is_usable);
        lock.unlock();
        std::for_each(first_old, windows.end(), [&](ibv_mw* window) { deallocate(window); });
        windows.erase(first_old, windows.end());
        for (ibv_mw* window; windows.size() < count && (window = allocate());) windows.push_back(window);
        lock.lock();
        num_bound_ -= count - windows.size();
        return windows;
    }
    // Takes back windows that have been invalidated.
    void give(const std::vector<ibv_mw*>& windows) {
        std::lock_guard lock(mutex_);
        spares_.insert(spares_.end(), windows.begin(), windows.end());
        num_bound_ -= windows.size();
    }
    // Frees windows that may still be bound to a failed queue pair.
    void destroy(const std::vector<ibv_mw*>& windows) {
        for (ibv_mw* window : windows) deallocate(window);
        std::lock_guard lock(mutex_);
        num_bound_ -= windows.size();
    }

private:
    static constexpr size_t kMaxActiveRails = 4;

    static bool is_soft_roce(const ibv_device* device) {
        std::string description;
        if (device) std::ifstream(std::string(device->ibdev_path) + "/node_desc") >> description;
        return description == "rxe";
    }
    ibv_mw* allocate() {
        uint64_t serial = next_serial_++;
        ibv_mw* window = ibv_alloc_mw(domain_, IBV_MW_TYPE_2);
        std::lock_guard lock(mutex_);
        if (window) serials_[window] = serial;
        return window;
    }
    void deallocate(ibv_mw* window) {
        std::unique_lock lock(mutex_);
        serials_.erase(window);
        lock.unlock();
        ibv_dealloc_mw(window);
    }

    ibv_pd* const domain_;
    const bool is_soft_roce_;
    std::atomic<uint64_t> next_serial_{0};
    std::mutex mutex_;
    std::map<ibv_mw*, uint64_t> serials_;
    std::vector<ibv_mw*> spares_;
    size_t num_wanted_ = 0, num_allocating_ = 0, num_admitted_ = 0, num_bound_ = 0;
};

}  // namespace kvferry
