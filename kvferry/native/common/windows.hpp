// A window is the set of extents that a peer may write under one grant. It counts the writes in progress, and has
// quiesced once it is closed and that count is zero.
#pragma once
#include <atomic>
#include <cmath>
#include <condition_variable>
#include <memory>
#include <mutex>
#include <unordered_map>
#include <unordered_set>
#include <vector>

#include "common/events.hpp"
#include "common/frames.hpp"
#include "common/status.hpp"

namespace kvferry {

// An immutable set of byte ranges within one region.
class ByteSet {
public:
    // The extents may be unordered, adjacent or overlapping.
    ByteSet(const uint64_t* offsets, const uint64_t* lengths, size_t count);
    bool contains(uint64_t offset, uint64_t length) const;
    // Extends the set to `count` copies, each `stride` bytes after the previous one, such as the same blocks in every
    // layer. Returns false, and changes nothing, if the copies would interleave or end after `limit`.
    bool repeat(uint64_t stride, uint64_t count, uint64_t limit);
    uint64_t stride() const { return stride_; }
    uint64_t num_copies() const { return num_copies_; }
    // Returns the first copy as sorted (offset, length) runs.
    std::vector<std::pair<uint64_t, uint64_t>> first_runs() const;

private:
    bool all_bits_set(uint64_t first, uint64_t last) const;
    bool first_contains(uint64_t offset, uint64_t length) const;

    uint64_t low_ = 0, high_ = 0;  // The bounds of the first copy.
    uint64_t stride_ = 0;
    uint64_t num_copies_ = 1;

    // Dense extents aligned to a large enough granule are stored as a bitmap, which costs one lookup per page in any
    // order. Other sets are stored as sorted runs.
    unsigned shift_ = 0;
    uint64_t first_granule_ = 0;
    std::vector<uint64_t> bits_;
    std::vector<std::pair<uint64_t, uint64_t>> runs_;
};

// A transport that has given a peer direct write access to a window.
class AccessHolder {
public:
    virtual ~AccessHolder() = default;
    // Revokes that access and then calls Windows::end_write(), normally before returning.
    virtual void revoke(uint64_t window, uint32_t epoch) = 0;
};

struct Window {
    Window(uint64_t id, uint32_t epoch, uint32_t region, ByteSet bytes)
        : id(id), epoch(epoch), region(region), bytes(std::move(bytes)) {}

    const uint64_t id;
    const uint32_t epoch;
    const uint32_t region;
    const ByteSet bytes;
    bool open = true;
    int num_writers = 0;
    std::atomic<double> closed_at{INFINITY};           // CLOCK_MONOTONIC. Also read without the lock.
    std::vector<std::weak_ptr<AccessHolder>> holders;  // An expired holder needs no revocation.
};

class Windows {
public:
    explicit Windows(EventQueue& events) : events_(events) {}

    // Opens a window. Returns false if the ID is in use.
    bool open(uint64_t id, uint32_t epoch, uint32_t region, ByteSet bytes);
    // Closes a window. Returns 1 if it has quiesced, 0 if a quiet event will follow, and -1 if it was not open.
    int close(uint64_t id);

    // Marks a window as expected, or ends that. Its owner has told a peer the ID, and is about to open it or to refuse to.
    void expect(uint64_t id, bool is_expected);
    // Blocks while the window is expected, so that a write which overtakes the owner is not refused. Hold no lock.
    void wait_if_expected(uint64_t id);

    // Admits a write if all `dst` ranges are inside the open window. Pair each success with one end_write().
    Status admit(uint64_t id, uint32_t epoch, uint32_t region, const Extent* extents, size_t count,
                 std::shared_ptr<Window>& window);
    void end_write(const std::shared_ptr<Window>& window);
    // Admits one-sided writes until `holder` calls end_write(). Closing the window asks the holder to revoke them.
    Status hold(uint64_t id, uint32_t epoch, uint32_t region, const std::shared_ptr<AccessHolder>& holder,
                std::shared_ptr<Window>& window);

    // Returns whether closing the window would have to revoke a peer's direct access, which takes calls to a device.
    bool has_holders(uint64_t id);
    // Returns whether the window is open and no write to it has been admitted and is unfinished.
    bool is_unused(uint64_t id);
    // Returns whether the window is open or still quiescing, and if so sets `epoch`.
    bool is_live(uint64_t id, uint32_t& epoch);

private:
    EventQueue& events_;
    std::mutex mutex_;
    std::unordered_map<uint64_t, std::shared_ptr<Window>> windows_;
    std::unordered_set<uint64_t> expected_;
    std::condition_variable expected_changed_;
};

}  // namespace kvferry
