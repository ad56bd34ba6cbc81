// Tracks the batches of one link: splits them into slices, schedules the slices and records their completion.
//
// This is bookkeeping only; it makes no system calls and copies no payload. A batch is pinned while a local thread or
// NIC accesses its local memory. An aborted batch completes, and the caller may reuse that memory, once the last pin is
// gone.
#pragma once
#include <array>
#include <atomic>
#include <cmath>
#include <deque>
#include <memory>
#include <mutex>
#include <unordered_map>
#include <vector>

#include "common/frames.hpp"
#include "common/memory.hpp"
#include "common/status.hpp"

namespace kvferry {

constexpr size_t kMaxBatches = 1024;
constexpr size_t kMaxExtents = size_t{1} << 20;
constexpr int kNumClasses = 3;
// Every 16th slice comes from a lower traffic class and every 64th from the lowest, so no class starves. Under full
// load the three classes get 60, 3 and 1 of every 64 slices.
constexpr unsigned kLowerClassPeriod = 16;
constexpr unsigned kLowestClassPeriod = 4 * kLowerClassPeriod;

struct Slice {
    uint32_t first;
    uint32_t count;
    uint64_t nbytes;
    bool in_flight = false;  // Taken, and not yet acknowledged or requeued.
};

struct Request {
    uint64_t id;
    int traffic;
    uint64_t window;
    uint32_t epoch;
    Tag tag;
    uint32_t local_region;
    uint32_t remote_region;
    double deadline;
    bool is_disjoint = false;  // The destinations are already known not to overlap.
};

struct Batch {
    Request request;
    RegionRef local;
    std::vector<Extent> extents;  // `dst` is remote.
    std::vector<Slice> slices;
    uint64_t nbytes = 0;
    uint64_t op = 0;  // The batch's ID on the wire; 0 until its first slice is taken.
    uint32_t next = 0;
    std::vector<uint32_t> retries;  // Stack of slices to send again.
    uint32_t num_acked = 0;
    uint64_t acked_bytes = 0;
    uint32_t in_flight = 0;
    int num_pins = 0;
    bool queued = false;
    Status status = Status::ok;
    std::atomic<bool> aborted{false};  // Copying threads read this without the lock.
    bool complete = false;
    double started = 0;
    std::weak_ptr<Batch> previous;  // The preceding frame of the same hand-off, whose slices go first.

    bool has_slices() const { return !aborted && status == Status::ok && (next < slices.size() || !retries.empty()); }
};

struct Completion {
    uint64_t batch;
    Status status;
    uint64_t nbytes;
    double seconds;
};

// One slice to transfer. The batch and its extents stay valid until the slice is acknowledged or requeued.
struct Job {
    std::shared_ptr<Batch> batch;
    uint32_t slice = 0;

    const Slice& slice_info() const { return batch->slices[slice]; }
    const Extent* extents() const { return batch->extents.data() + slice_info().first; }
    // Builds the command fields that all transports share.
    Command command() const;
};

class Batches {
public:
    // The flag selects whether take() pins the batch.
    explicit Batches(bool pins_on_take) : pins_on_take_(pins_on_take) {}

    // Splits the batch's extents into slices. The caller has validated their sizes.
    static void split(Batch& batch, uint64_t slice_bytes = kSliceBytes);
    // Returns whether any two destination ranges overlap.
    static bool overlap(const std::vector<Extent>& extents);
    // Returns true if no destinations overlap among `count` copies of `first` at `steps`, of which `first` is at
    // steps[0]. It examines only that copy, and returns false if that proves nothing.
    static bool are_copies_disjoint(const std::vector<Extent>& first, const uint64_t* steps, size_t count);

    // Queues a batch; an empty or expired one completes immediately. Rejects it with `busy` if the queue is full,
    // `peer_lost` after fail_all(), or `malformed` if its ID is in use.
    Status add(std::shared_ptr<Batch> batch, double now);

    // Takes the next scheduled slice, marks it in flight and pins its batch if so configured. Returns false if none is
    // ready.
    bool take(Job& job);
    // Returns a slice that was not sent or whose stream failed. It is retried unless its batch was aborted or has
    // failed.
    void requeue(const Job& job, bool pinned, double now);
    void unpin(const std::shared_ptr<Batch>& batch, double now);
    // Records a slice's result. Returns false if that slice is not in flight.
    bool acknowledge(uint64_t op, uint32_t slice, Status status, double now);

    // Aborts a batch, which completes with `status` once unpinned. Sets `op` to its wire ID, or 0 if it never started.
    // Returns false if the batch is unknown or already aborted.
    bool abort_batch(uint64_t id, Status status, double now, uint64_t& op);
    // Returns the IDs of batches that are past their deadline.
    std::vector<uint64_t> expired(double now);
    double next_deadline();
    // Returns the total time during which a batch was outstanding.
    double busy_seconds(double now);
    // Completes every batch with `status`. Call this only once all memory access has stopped and no reply can arrive.
    void fail_all(Status status, double now);

    // Moves all pending completions to `out`.
    void completions(std::vector<Completion>& out);
    bool has_completions() const { return ready_.load(std::memory_order_acquire) != 0; }
    bool has_batches() const { return live_.load(std::memory_order_acquire) != 0; }
    uint64_t outstanding_bytes() const { return bytes_.load(std::memory_order_relaxed); }
    // Like outstanding_bytes(), but without the slices that have been acknowledged.
    uint64_t unacked_bytes() const { return unacked_bytes_.load(std::memory_order_relaxed); }
    // Totals over the slices that are taken but not yet acknowledged.
    uint64_t in_flight_bytes() const { return in_flight_bytes_.load(std::memory_order_relaxed); }
    uint64_t in_flight_slices() const { return in_flight_slices_.load(std::memory_order_relaxed); }
    bool has_slices() const { return queued_.load(std::memory_order_seq_cst) != 0; }

private:
    void enqueue(const std::shared_ptr<Batch>& batch, bool front);
    bool assign_op(Batch& batch);
    void complete_if_done(const std::shared_ptr<Batch>& batch, double now);
    void complete(const std::shared_ptr<Batch>& batch, Status status, double now);

    void update_in_flight(Batch& batch, uint32_t slice, int change);

    const bool pins_on_take_;
    std::mutex mutex_;
    std::unordered_map<uint64_t, std::shared_ptr<Batch>> by_id_;
    std::unordered_map<uint64_t, std::shared_ptr<Batch>> by_op_;
    std::array<std::deque<std::shared_ptr<Batch>>, kNumClasses> queues_;
    std::array<bool, kOpSlots> slots_{};
    uint64_t next_op_ = 1;
    unsigned taken_ = 0;
    size_t extents_ = 0;
    bool lost_ = false;
    double busy_since_ = 0;
    double busy_seconds_ = 0;
    std::atomic<double> earliest_{INFINITY};
    std::atomic<size_t> queued_{0};
    std::vector<Completion> completions_;
    std::atomic<size_t> ready_{0};
    std::atomic<size_t> live_{0};
    std::atomic<uint64_t> bytes_{0};
    std::atomic<uint64_t> unacked_bytes_{0};
    std::atomic<uint64_t> in_flight_bytes_{0};
    std::atomic<uint64_t> in_flight_slices_{0};
};

}  // namespace kvferry
