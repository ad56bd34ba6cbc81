// The target side of an RDMA link. The initiator writes directly into local memory, restricted by the rkeys of open
// windows.
//
// Each rkey belongs to a type 2 memory window. It is bound to a grant's bytes when the initiator requests it, works
// only on that queue pair, and is invalidated when the grant's window closes. The window has quiesced once the
// invalidation completes or the queue pair has failed and been flushed, or has been destroyed with its device.
//
// With region keys, for dma-bufs and for NICs without memory windows, an rkey cannot be revoked. A closed window has
// quiesced once the initiator has released it and its earlier writes have arrived. Otherwise the queue pair is failed
// and flushed.
#pragma once
#include <deque>
#include <map>
#include <memory>
#include <string>
#include <vector>

#include "common/stream_target.hpp"
#include "rdma/control_channel.hpp"
#include "rdma/key_ranges.hpp"
#include "rdma/piece_table.hpp"
#include "rdma/verbs.hpp"
#include "rdma/window_pool.hpp"

namespace kvferry {

class VerbsTarget final : public StreamTarget {
public:
    using StreamTarget::StreamTarget;

    // Adds a rail. Returns its ID, or 0 if the link has ended or has too many rails. `regions` is indexed by region
    // ID, and device memory among them needs region keys. `mailbox` has `slots` entries of kSlotBytes, no more than the
    // receive queue depth. The MRs, the mailbox and the queue pair must stay valid until the link has ended.
    uint32_t add(Fd sock, ibv_qp* qp, std::vector<ServedRegion> regions, uint8_t* mailbox, uint32_t slots, KeyPolicy policy);

private:
    using ScopeId = std::pair<uint64_t, uint32_t>;  // window, epoch
    struct Binding {
        RegionRef region;  // Keeps the region registered while its rkeys are valid.
        std::shared_ptr<Window> window;
        std::vector<ibv_mw*> keys;
        std::shared_ptr<const Pieces> pieces;  // Keeps the MRs behind the rkeys registered.
        // Region keys only. They are set when the window closes and when the initiator releases it.
        double release_deadline = INFINITY;
        uint64_t last_command = UINT64_MAX;

        bool is_open() const { return release_deadline == INFINITY; }
    };
    struct Rail final : Stream, AccessHolder, std::enable_shared_from_this<Rail> {
        Rail(const std::shared_ptr<Context>& context, Fd sock, ibv_qp* qp, std::vector<ServedRegion> regions, uint8_t* mailbox,
             uint32_t slots, KeyPolicy policy)
            : Stream(std::move(sock), context->events),
              context(context),
              regions(std::move(regions)),
              mailbox(mailbox),
              slots(slots),
              policy(policy),
              control(this->sock.get()),
              queue(qp) {}

        void revoke(uint64_t window, uint32_t epoch) override;
        bool has_unsent() {
            std::lock_guard lock(mutex);
            return control.has_unsent();
        }
        bool has_grants() {
            std::lock_guard lock(mutex);
            return !held.empty();
        }
        bool flush() {
            std::lock_guard lock(mutex);
            return control.flush();
        }
        // Only the serving task may call this.
        void end(Status status, std::string reason);

        const std::shared_ptr<Context> context;
        const std::vector<ServedRegion> regions;
        uint8_t* const mailbox;
        const uint32_t slots;
        const KeyPolicy policy;

        // Guards sending on the socket and on the queue pair, and the bound memory windows.
        std::mutex mutex;
        ControlChannel control;
        VerbsQueue queue;
        std::map<ScopeId, Binding> held;
        std::shared_ptr<WindowPool> pool;  // Null with region keys, and once the rail has ended.
        uint64_t min_serial = 0;           // Of the memory windows that the queue pair may bind.
        std::shared_ptr<std::atomic<size_t>> num_link_bindings;

        std::deque<Command> deferred;  // SCOPE commands that wait for memory windows.
        uint64_t num_commands = 0;  // Received through the mailbox.
        SpinWait spinner{kCommandSpinSeconds};
        uint32_t num_posted_receives = 0;
        bool has_flags = false;     // Whether the initiator marks the ends of its batches.
        bool has_seen_end = false;  // Since the last wait.
        bool is_bulk = false;
        bool is_waiting = false;
        bool done = false;
        double flush_deadline = INFINITY;  // Finite once the queue pair has been failed.
    };

    Next serve(Stream& stream, Waiter& waiter) override;
    // progress(), take_arrivals() and poll_control() return true if they did any work or the rail has ended.
    bool progress(Rail& rail) { return take_arrivals(rail) | poll_control(rail); }
    void arm(Rail& rail, Waiter& waiter);
    bool has_ending_batch();
    static bool post_receive(Rail& rail);
    bool take_arrivals(Rail& rail);
    bool poll_control(Rail& rail);
    void take_command(Rail& rail, const ibv_wc& completion);
    void record_arrival(Rail& rail, const Command& command);
    void serve_deferred(Rail& rail);
    bool try_scope(Rail& rail, const Command& command);
    void handle_scope(Rail& rail, const Command& command);
    static void handle_release(Rail& rail, const Command& command);
    static bool fence_closed_windows(Rail& rail);
    static ByteRuns choose_ranges(Rail& rail, const Binding& held, size_t max_keys);
    static Status bind(Rail& rail, size_t max_keys, Binding& held, std::vector<RemoteRange>& ranges);
    Next quiesce(Rail& rail, Waiter& waiter);
    bool poll_flush(Rail& rail);

    std::mutex ending_mutex_;
    std::map<uint64_t, uint64_t> ending_;  // The window of each incomplete batch of which a last slice has arrived.
    // The number of windows to which the link's rails have given access. The rails share it.
    const std::shared_ptr<std::atomic<size_t>> num_bindings_ = std::make_shared<std::atomic<size_t>>(0);
};

}  // namespace kvferry
