// The initiator side of a TCP link. Its streams pull slices from one queue, so a faster stream carries more.
//
// Under load, each stream is driven by its own task in the reactor. Small transfers are driven by the submitting and
// polling threads, which avoids a thread wake-up between a command and its reply. For the same reason, a stream's task
// leaves the ACK of a lone write to the poller.
#pragma once
#include <deque>
#include <memory>
#include <mutex>
#include <vector>

#include "common/link.hpp"
#include "tcp/checked_io.hpp"

namespace kvferry {

class TcpLink final : public Link {
public:
    TcpLink(std::shared_ptr<Context> context, uint64_t max_unacked) : Link(std::move(context)), max_unacked_(max_unacked) {}
    ~TcpLink() override { end(); }

    void add_stream(Fd sock);
    // Returns the number of streams that failed since the previous call.
    size_t broken_streams() { return broken_.exchange(0); }
    size_t streams();
    struct StreamStats {
        uint64_t nbytes;
        double seconds;
    };
    std::vector<StreamStats> stats();

    struct Progress {
        uint64_t acked_bytes;  // By the peer's kernel, on streams in use. That is smoother than a count of slices.
        double busy_seconds;
        double min_rtt_seconds;
    };
    Progress measure();
    uint64_t outstanding_bytes() const { return batches_.outstanding_bytes(); }
    // Spreads the slices over the oldest `count` streams. The others are parked: they finish theirs, and stay connected.
    void use_streams(size_t count);
    // Closes the parked streams that have nothing in flight. They do not count as broken.
    void close_parked_streams();
    // Sets the slice size of later batches, and limits the unsent bytes in each socket to match.
    void set_slice_bytes(uint64_t nbytes);
    // A stream takes no further slice while it has this many unacknowledged bytes.
    void set_max_unacked(uint64_t nbytes) { max_unacked_ = nbytes ? nbytes : 1; }

    Status submit(const Request& request, std::vector<Extent> extents) override;
    void cancel(uint64_t batch) override;
    Status note(const std::string& data) override;
    void end() override;
    bool ended() const override { return done_.load(); }

private:
    struct Stream {
        Stream(Fd sock, CpuBalancer& balancer) : sock(std::move(sock)), worker(balancer) {}

        Fd sock;
        std::atomic<TaskId> task{0};
        std::atomic<bool> active{false};  // The stream's own task is driving it or is about to.
        std::atomic<bool> broken{false};
        std::atomic<bool> parked{false};
        bool retired = false;                   // It is closing on purpose. Guarded by `streams_mutex_`, like the next.
        uint64_t acked_bytes = 0;               // At the previous measure().
        std::atomic<bool> watched{false};       // The sleeping poller wakes up when the socket is readable.
        std::atomic<bool> awaits_ack{false};    // Its task left an ACK to the poller, so the stream may be stalled.
        std::mutex drive;                       // Held by the thread that drives the stream.
        SpinWait spinner{kCommandSpinSeconds};  // Guarded by `drive`.
        CpuBalancer::Worker worker;             // Used only by the stream's own task, like the next two.
        bool has_spun = false;                  // Before the current wait.
        bool has_retried = false;               // Slices were queued, but the previous pass could not take one.

        // Send state, guarded by `mutex`: the current frame and the unacknowledged slices.
        std::mutex mutex;
        bool sending = false;
        bool is_slice = false;
        Job job;
        Command command{};
        std::vector<RemoteExtent> remote;
        uint64_t remote_digest = 0;
        std::string note;
        OutgoingFrame frame;
        bool started = false;
        std::deque<Job> unacked;
        uint64_t unacked_bytes = 0;
        uint64_t moved = 0;
        double busy = 0, busy_since = 0;

        // Receive state, guarded by `drive`.
        uint8_t buffer[4096];
        size_t from = 0, to = 0;
        Reply reply{};
    };
    enum class Step { moved, idle, blocked, broken, malformed };

    bool make_progress() override;
    bool has_results() const override;
    void take_completions(std::vector<Completion>& out) override { batches_.completions(out); }
    bool expects_reply() const override;
    bool spin() override;
    bool begin_wait(Waiter& waiter) override;
    void end_wait(const Waiter& waiter) override;

    Next step_stream(const std::shared_ptr<Stream>& stream, Waiter& waiter);
    Step drive(Stream& stream, Waiter& waiter);
    Step await_peer(Stream& stream, Waiter& waiter, bool is_full);
    void wake_task(Stream& stream) { context_->tasks.wake(stream.task); }
    void remove_stream(const std::shared_ptr<Stream>& stream);
    void stop_streams();
    void fail_all();
    bool poll_idle_streams();
    void activate(Stream& stream);
    bool send_inline(Stream* required);
    Step send(Stream& stream);
    bool has_more(const Stream& stream);
    bool can_leave_to_poller(const Stream& stream) const;
    bool next_frame(Stream& stream);
    void build_frame(Stream& stream, const Job& job);
    Step receive(Stream& stream);
    bool handle_reply(Stream& stream);
    void requeue_all(Stream& stream);
    void abort_batch(uint64_t batch, Status status);
    void activate_for(size_t slices);
    void activate_all();
    void park_surplus();
    void limit_unsent(const Stream& stream) const;
    bool may_take_slice(const Stream& stream) const;
    uint64_t choose_slice_bytes(const std::vector<Extent>& extents) const;

    std::atomic<uint64_t> max_unacked_;
    Batches batches_{true};
    CpuBalancer balancer_;  // Spreads the streams over the CPUs.
    std::mutex streams_mutex_;
    std::vector<std::shared_ptr<Stream>> streams_;
    std::condition_variable stream_exited_;
    size_t running_ = 0;
    size_t max_used_streams_ = SIZE_MAX;
    uint64_t acked_bytes_ = 0;
    int max_unsent_bytes_ = 0;  // 0 is the system's default.
    std::atomic<size_t> num_shares_{1};  // The number of streams in use, once use_streams() has been called.
    std::atomic<uint64_t> slice_bytes_{kSliceBytes};
    std::mutex notes_mutex_;
    std::deque<std::string> notes_;
    std::atomic<Stream*> note_stream_{nullptr};  // One stream carries all notes, to keep them in order.
    std::atomic<bool> malformed_{false};
    std::atomic<size_t> broken_{0};
    std::atomic<bool> ended_{false};  // No new work is accepted.
    std::atomic<bool> done_{false};   // In addition, every batch has completed.
};

}  // namespace kvferry
