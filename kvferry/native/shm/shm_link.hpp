// The initiator side of a shared-memory link. It sends writes as ring commands, and the target copies their bytes.
#pragma once
#include "common/link.hpp"
#include "shm/ring.hpp"

namespace kvferry {

class ShmLink final : public Link {
public:
    ShmLink(std::shared_ptr<Context> context, Fd sock, int ring, Fd sq_event, Fd cq_event);
    ~ShmLink() override { end(); }

    Status submit(const Request& request, std::vector<Extent> extents) override;
    void cancel(uint64_t batch) override;
    Status note(const std::string& data) override;
    void end() override;
    bool ended() const override { return ended_.load(); }

private:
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
    bool is_target_alive() const;
    void send_bye();

    Fd sock_;
    RingMap ring_;
    CommandWriter commands_;
    ReplyReader replies_;
    std::mutex commands_mutex_;
    std::mutex replies_mutex_;
    Fd sq_event_, cq_event_;
    Batches writes_{false};
    std::atomic<bool> ended_{false};
    std::atomic<bool> backlogged_{false};  // Slices did not fit in the ring since the poller last checked.
    bool has_room_ = true;                 // Whether all slices fitted when it did.
};

}  // namespace kvferry
