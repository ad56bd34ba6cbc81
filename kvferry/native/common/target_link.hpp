// Transport-independent state of an inbound link: tracks and deduplicates slices, and reports arrivals and
// disconnection.
#pragma once
#include <array>
#include <atomic>
#include <deque>
#include <memory>
#include <mutex>
#include <string>
#include <unordered_map>
#include <unordered_set>
#include <vector>

#include "common/context.hpp"

namespace kvferry {

class TargetLink {
public:
    TargetLink(std::shared_ptr<Context> context, uint64_t id) : context(std::move(context)), id(id) {}

    const std::shared_ptr<Context> context;
    const uint64_t id;

    enum class SliceState { fresh, duplicate, malformed };
    // Called when a stream or rail closes. From then on a command may arrive twice, and the original may arrive late.
    void expect_duplicates() { expect_duplicates_ = true; }
    // Classifies an incoming slice. For a duplicate, sets `status` to the reply to repeat.
    SliceState look_up(const Command& command, Status& status);
    // Returns whether the batch has succeeded or failed. Lock-free, because callers hold other locks while replying.
    bool is_done(uint64_t op) const { return op && finished_[op % kHistorySize].op.load(std::memory_order_acquire) == op; }
    // Returns whether every slice of the batch arrived successfully.
    bool has_arrived(uint64_t op);
    // The state of a batch after finish() records one slice. It has `arrived`, and must be reported, once all slices
    // succeeded. It is also `done` after the first failed slice, because the initiator sends no more of it.
    struct Finished {
        bool done;
        bool arrived;
        uint64_t nbytes;
    };
    Finished finish(const Command& command, Status status);
    // Builds the event for a batch that has fully arrived.
    Event make_arrival_event(const Command& command, uint64_t nbytes) const;
    // Queues that event without a wake-up. The caller must notify the event queue afterwards.
    void record_arrival(const Command& command, uint64_t nbytes) {
        context->events.push(make_arrival_event(command, nbytes), false);
    }
    // Records that this link writes to the window.
    void track_window(uint64_t window, uint32_t epoch);
    // Queues a note event. Returns false if the initiator has exceeded the limit on queued notes.
    bool note(std::string data);
    // Reports peer_lost for each window that may be partly written, then link_ended. Later calls do nothing.
    void end(Status status, std::string reason);
    bool ended();

private:
    struct Op {
        Command first;  // All slices of a batch must agree on window, epoch, tag and slice count.
        uint32_t num_received = 0;
        uint64_t nbytes = 0;
        std::vector<bool> seen;
    };

    void retire(uint64_t op, Status status);

    std::mutex mutex_;
    std::unordered_map<uint64_t, Op> ops_;
    std::deque<uint64_t> ops_order_;
    uint64_t num_tracked_slices_ = 0;
    // Results of finished batches, indexed by op modulo kHistorySize. An initiator reuses a slot only after the
    // previous batch in it is fully acknowledged, so a batch that may still be retransmitted is never overwritten.
    struct Result {
        std::atomic<uint64_t> op{0};  // Also read without the lock.
        Status status = Status::ok;
    };
    static constexpr size_t kHistorySize = 16 * kOpSlots;
    std::array<Result, kHistorySize> finished_{};
    std::unordered_map<uint64_t, uint32_t> written_windows_;
    size_t prune_at_ = 256;
    bool ended_ = false;
    std::atomic<bool> expect_duplicates_{false};
};

// The result of admit(), which checks a WRITE's `dst` ranges against its region and window. If `window` is set, the
// caller must pass it to Windows::end_write().
struct Admission {
    RegionRef region;
    std::shared_ptr<Window> window;
    Status status = Status::ok;
};
Admission admit(TargetLink& link, const Command& command, const Extent* extents, size_t count);

}  // namespace kvferry
