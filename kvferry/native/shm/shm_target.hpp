// The target side of a shared-memory link. It takes write commands from the ring and copies from the initiator's
// memory.
#pragma once
#include <memory>
#include <optional>

#include "common/target_link.hpp"
#include "shm/liveness.hpp"
#include "shm/ring.hpp"

namespace kvferry {

class ShmTarget : public std::enable_shared_from_this<ShmTarget> {
public:
    ShmTarget(std::shared_ptr<TargetLink> link, Fd sock, int ring, Fd sq_event, Fd cq_event, PeerMemories memories);

    // Starts the task that serves the ring until the connection closes.
    void start();
    // Asks the task to end, without waiting for it.
    void stop();
    bool done() const { return done_.load(); }
    void wait_done();

    const std::shared_ptr<TargetLink> link;

private:
    Next step(Waiter& waiter);
    Next finish(Status status, const char* reason);
    CommandReader::Taken take(Command& command, std::vector<uint8_t>& body);
    bool handle(Command& command, std::vector<uint8_t>& body);
    bool assist(std::vector<uint8_t>& body);
    void wait_for_helpers();
    void write(const Command& command, const std::vector<uint8_t>& body, bool is_helper);
    void write_single_slice(const Command& command, const Extent* extents, bool is_helper);
    Status copy_slice(const Command& command, const Extent* extents, Admission& admission);
    Status copy(const Command& command, const Extent* extents, uint8_t* dst);
    void send_reply(const Command& command, Status status, bool last);
    uint64_t put_reply(const Command& command, Status status, bool last, bool& wake);
    Next wait_for_work(Waiter& waiter);
    void flag_malformed();

    CpuMigrator migrator_;      // Keeps the serving thread off the initiator's CPU.
    ArrivalNotifier notifier_;  // Used only by the serving task.
    Fd sock_;
    RingMap ring_;
    std::mutex taking_mutex_;
    CommandReader commands_;
    ReplyWriter replies_;
    std::mutex replies_mutex_;
    Fd sq_event_, cq_event_;
    std::optional<LivenessFutex> liveness_;
    std::atomic<TaskId> task_{0};
    std::vector<uint8_t> body_;  // Of the command that the task is handling.
    bool is_waiting_ = false;
    bool is_closed_ = false;  // The initiator has closed the socket.
    PeerMemories memories_;
    SpinWait spinner_{kCommandSpinSeconds};
    std::atomic<bool> stopping_{false};
    std::atomic<bool> malformed_{false};
    std::atomic<bool> done_{false};
    std::mutex tasks_mutex_;
    std::condition_variable tasks_changed_;
    int tasks_ = 0;
};

}  // namespace kvferry
