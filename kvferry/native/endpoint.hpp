// An endpoint owns the registered regions, the write windows and all inbound and outbound links. It is thread-safe.
#pragma once
#include <memory>
#include <mutex>
#include <unordered_map>
#include <vector>

#include "common/context.hpp"
#include "shm/shm_link.hpp"
#include "shm/shm_target.hpp"
#include "tcp/tcp_link.hpp"
#include "tcp/tcp_target.hpp"
#if KVFERRY_VERBS
#include "rdma/verbs_link.hpp"
#include "rdma/verbs_target.hpp"
#endif

namespace kvferry {

class Endpoint final : public Pollable {
public:
    // `copy_threads` = 0 selects one thread per CPU, up to 4.
    explicit Endpoint(unsigned copy_threads);
    ~Endpoint() { close(); }

    uint32_t add_region(uint8_t* base, uint64_t size);
    // Adds memory that only an RDMA device can address. Outgoing links other than RDMA must not use it.
    uint32_t add_device_region(uint64_t iova, uint64_t size) { return context_->regions.add_device(iova, size); }
    // Rejects new transfers on the region and waits for current ones. Returns false if it is still in use after
    // `seconds`.
    bool remove_region(uint32_t region, double seconds, bool& known);

    enum class OpenResult { ok, no_region, out_of_range, already_open };
    // See ByteSet::repeat for `stride` and `num_copies`.
    OpenResult open_window(uint64_t window, uint32_t epoch, uint32_t region, const uint64_t* offsets, const uint64_t* lengths,
                           size_t count, uint64_t stride = 0, uint64_t num_copies = 1);
    void expect_window(uint64_t window, bool is_expected) { context_->windows.expect(window, is_expected); }
    int close_window(uint64_t window) { return context_->windows.close(window); }
    bool is_window_held(uint64_t window) { return context_->windows.has_holders(window); }

    uint64_t serve_shm(Fd sock, int ring, Fd sq_event, Fd cq_event, PeerMemories memories);
    // Adds a stream to an inbound link, or to a new one if `link` is 0. Returns the link ID, or 0 if the link has
    // ended.
    uint64_t serve_tcp(uint64_t link, Fd sock);
#if KVFERRY_VERBS
    // Adds a rail; see VerbsTarget::add. If `link` is 0, creates a link and stores its ID there.
    uint32_t serve_verbs(uint64_t& link, Fd sock, ibv_qp* qp, std::vector<ServedRegion> regions, uint8_t* mailbox,
                         uint32_t slots, KeyPolicy policy);
    // Returns the IDs of the link's active rails. The result is empty once its link_ended event has been delivered.
    std::vector<uint32_t> served_rails(uint64_t link);
    void end_served_rail(uint64_t link, uint32_t rail);
    std::shared_ptr<VerbsLink> connect_verbs();
#endif
    void drop(uint64_t link);

    std::vector<Event> events(double seconds);
    // Returns the events for which the poller holds the endpoint.
    std::vector<Event> collect() { return std::exchange(polled_, {}); }
    Next step(Waiter& waiter, double until) override;
    std::atomic<TaskId>& poller_task() override { return context_->events.poller_task; }
    void wake() { context_->events.wake(); }

    std::shared_ptr<Link> connect_shm(Fd sock, int ring, Fd sq_event, Fd cq_event);
    std::shared_ptr<TcpLink> connect_tcp(uint64_t max_unacked);

    std::vector<uint64_t> refused() const { return context_->refused.counts(); }
    void close();

private:
    struct Peer {
        std::shared_ptr<ShmTarget> shm;
        std::shared_ptr<StreamTarget> streams;
    };
    // Returns the target of `link`, creating one if `link` is 0. Returns null if the link has ended.
    template <typename Target>
    std::shared_ptr<Target> find_or_create_target(uint64_t& link);

    void track(const std::shared_ptr<Link>& link);
    // Enforces the timeouts of inbound links, and returns when to do so again.
    double check_timeouts();
    // Like EventQueue::take(), and also forgets the links that have ended.
    bool take_events(double seconds, std::vector<Event>& taken);

    std::shared_ptr<Context> context_;
    std::mutex mutex_;
    uint64_t next_link_ = 1;
    std::unordered_map<uint64_t, Peer> peers_;
    std::vector<std::weak_ptr<Link>> links_;
    std::vector<Event> polled_;
    bool closed_ = false;
};

}  // namespace kvferry
