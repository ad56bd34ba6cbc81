// The initiator side of a shared-memory link. It copies reads out of the target's memory and sends writes as ring
// commands.
#pragma once
#include "common/link.hpp"
#include "shm/ring.hpp"

namespace kvferry {

class ShmLink final : public Link {
public:
    ShmLink(std::shared_ptr<Context> context, Fd sock, int ring, Fd sq_event, Fd cq_event, PeerMemories memories);
    ~ShmLink() override { end(); }

    Status submit(const Request& request, std::vector<Extent> extents) override;
    void cancel(uint64_t batch) override;
    Status note(const std::string& data) override;
    void end() override;
    bool ended() const override { return ended_.load(); }

private:
    // An RAII guard around any access to local memory. end() waits until no guard remains.
    class AccessGuard {
    public:
        explicit AccessGuard(ShmLink& link);
        ~AccessGuard();
        AccessGuard(const AccessGuard&) = delete;

    private:
        ShmLink& link_;
    };

    bool make_progress() override;
    bool has_results() const override;
    void take_completions(std::vector<Completion>& out) override;
    bool expects_reply() const override;
    bool spin() override;
    bool begin_wait(Waiter& waiter) override;
    void end_wait(const Waiter& waiter) override;

    void abort_batch(uint64_t batch, Status status);
    bool submit_slices();
    bool command(const Job& job);
    bool take_replies();
    bool copy_one();
    bool is_target_alive() const;
    Status copy(const Request& request, uint8_t* to, const Extent* extents, size_t count);
    Status read_inline(const Request& request, const std::vector<Extent>& extents);
    void offload_reads();
    void send_bye();

    Fd sock_;
    RingMap ring_;
    CommandWriter commands_;
    ReplyReader replies_;
    std::mutex commands_mutex_;
    std::mutex replies_mutex_;
    Fd sq_event_, cq_event_;
    PeerMemories memories_;
    Batches reads_{true, false};
    Batches writes_{false, false};
    std::atomic<bool> ended_{false};
    std::atomic<bool> backlogged_{false};  // Slices did not fit in the ring since the poller last checked.
    bool has_room_ = true;                 // Whether all slices fitted when it did.
    std::mutex guards_mutex_;
    std::condition_variable guards_changed_;
    std::atomic<int> num_guards_{0};
};

}  // namespace kvferry
