// The initiator side of an RDMA link. Each slice goes to the rail expected to finish it first, based on measured
// throughput.
//
// The link has no threads. The callers of submit() and step() post the work requests and process the completions.
#pragma once
#include <deque>
#include <map>
#include <memory>
#include <vector>

#include "common/link.hpp"
#include "rdma/control_channel.hpp"
#include "rdma/piece_table.hpp"
#include "rdma/verbs.hpp"

namespace kvferry {

class VerbsLink final : public Link, public std::enable_shared_from_this<VerbsLink> {
public:
    explicit VerbsLink(std::shared_ptr<Context> context) : Link(std::move(context)) {}
    ~VerbsLink() override { end(); }

    // The target's buffer for the commands that follow writes: `slots` entries of kSlotBytes each.
    struct Mailbox {
        uint64_t address;
        uint32_t key;
        uint32_t slots;
    };
    // Adds a rail and returns its ID. `sock` is the handshake socket, `local` holds the lkeys of the local regions and
    // The queue pair must stay open until take_retired() reports the rail.
    uint32_t add_rail(Fd sock, ibv_qp* qp, PieceTables local, Mailbox mailbox);
    // Sets the bytes in flight per rail, and the work requests per doorbell (0 for a whole slice).
    void set_limits(uint64_t max_bytes, uint32_t max_chain);
    // Stops assigning slices to a rail, and retires it once those in flight have completed.
    void drain_rail(uint32_t number);
    // Flushes a rail now, and moves its slices to the others.
    void fail_rail(uint32_t number);
    // Returns the rails whose posted slices have gone unacknowledged for unusually long. A new stall ends poll().
    std::vector<uint32_t> list_stalled();
    struct RetiredRail {
        uint32_t number;
        ibv_wc_status reason;  // Status of the first failed request, or IBV_WC_SUCCESS.
    };
    std::vector<RetiredRail> take_retired();
    size_t rails();
    // Returns the bytes transferred since the previous call by rail ID, including retired rails.
    std::map<uint32_t, uint64_t> take_byte_counts();
    // Likewise returns how long each rail had requests posted, up to its latest completion.
    std::map<uint32_t, double> take_busy_seconds();

    Status submit(const Request& request, std::vector<Extent> extents) override;
    void cancel(uint64_t batch) override;
    Status note(const std::string& data) override;
    void end() override;
    bool ended() const override { return done_.load(); }

private:
    static constexpr double kMinStallSeconds = 0.1;

    // The rkeys of one window, or the slices that are waiting for them.
    struct Scope {
        uint64_t requested_op = 0;  // The op for which the rkeys were requested, or 0.
        bool known = false;
        std::vector<RemoteRange> ranges;
        std::vector<Job> waiting;
    };
    using ScopeId = std::pair<uint64_t, uint32_t>;  // window, epoch
    struct Posted {
        Job job;
        uint64_t id;
        std::shared_ptr<const Pieces> pieces;  // Keeps the MRs that the slice reads registered.
        double abort_deadline = INFINITY;  // If the batch was aborted: when the NIC must be done with this slice.
    };
    struct Rail {
        Rail(uint32_t number, Fd sock, ibv_qp* qp)
            : number(number), sock(std::move(sock)), control(this->sock.get()), queue(qp) {}

        const uint32_t number;
        Fd sock;
        ControlChannel control;
        VerbsQueue queue;
        PieceTables local;
        Mailbox mailbox{};
        std::map<ScopeId, Scope> scopes;
        std::deque<Posted> posted;  // Oldest first.
        uint64_t next_id = 1;
        uint64_t commands = 0;
        uint32_t requests = 0;        // Work requests of assigned slices, posted or waiting for rkeys.
        uint64_t bytes = 0;           // Bytes of the same slices.
        double seconds_per_byte = 0;  // Moving average; 0 until measured.
        double measured_at = 0;       // Start of the busy interval in which `moved` bytes completed.
        uint64_t moved = 0;
        double abort_deadline = INFINITY;  // A lower bound on the deadlines in `posted`.
        double busy_since = 0;
        double stall_seconds = 0;  // How long it may go without a completion; 0 until it has had one.
        bool stalled = false;
        bool draining = false;
        bool failing = false;
        bool flushed = false;
        bool lacks_marker = false;     // Whether the NIC has rejected the request that marks the end of its flush.
        uint64_t accepted_wr_id = 0;   // The last work request of the latest slice that the NIC has taken.
        uint64_t completed_wr_id = 0;  // The latest that has completed, even with an error.
        uint64_t failed_id = 0;  // Posted::id of the first slice that failed.
        ibv_wc_status reason = IBV_WC_SUCCESS;
    };

    void send_queued();

    // The methods in this group require mutex_.
    void submit_slices();
    Rail* choose_rail();
    void measure(Rail& rail, uint64_t moved);
    double find_stall_time(const Rail& rail) const;
    void check_stall(Rail& rail);
    void record_completion_gap(Rail& rail, double seconds);
    void dispatch(Rail& rail, Job job);
    void post(Rail& rail, const Job& job, const std::vector<RemoteRange>& ranges);
    void finish(Rail& rail, const Job& job, Status status);
    void requeue(Rail& rail, const Job& job);
    bool poll_control(Rail& rail);
    bool handle_reply(Rail& rail, const Reply& reply, const std::string& body);
    bool poll_completions(Rail& rail);
    void fail(Rail& rail);
    void retire(size_t index);

    bool make_progress() override;
    bool has_results() const override;
    void take_completions(std::vector<Completion>& out) override { batches_.completions(out); }
    bool expects_reply() const override;
    bool spin() override;
    bool begin_wait(Waiter& waiter) override;
    void end_wait(const Waiter& waiter) override;

    bool progress();
    void abort_batch(uint64_t batch, Status status);

    Batches batches_{true};
    std::mutex mutex_;  // Guards the rails.
    std::vector<std::shared_ptr<Rail>> rails_;
    std::vector<RetiredRail> retired_;
    std::map<uint32_t, uint64_t> byte_counts_;
    std::map<uint32_t, double> busy_seconds_;
    // Per rail. Large enough to keep the NIC busy, while bounding how long a high-priority batch waits.
    uint64_t max_bytes_ = 8 << 20;
    uint32_t max_chain_ = 0;
    uint32_t next_rail_ = 1;
    double stall_seconds_ = kMinStallSeconds;  // For the rails that have had no completion yet.
    double stall_check_at_ = INFINITY;         // When the sleeping poller next checks for stalls.
    Chain chain_{kSliceExtents + 1};  // One slice plus its command.
    std::atomic<uint64_t> slice_bytes_{kSliceBytes};
    std::atomic<bool> broken_{false};  // A rail has stalled or been retired since take_retired().
    std::atomic<bool> malformed_{false};
    std::atomic<bool> ended_{false};  // No new work is accepted.
    std::atomic<bool> done_{false};   // In addition, every batch has completed.
};

}  // namespace kvferry
