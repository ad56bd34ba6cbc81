// Base class for the target side of links with several connections (TCP streams or RDMA rails), each a task of
// the reactor.
#pragma once
#include <memory>
#include <set>
#include <string>

#include "common/target_link.hpp"

namespace kvferry {

class StreamTarget : public std::enable_shared_from_this<StreamTarget> {
public:
    explicit StreamTarget(std::shared_ptr<TargetLink> link) : link(std::move(link)) {}
    virtual ~StreamTarget() = default;

    // Closes all streams and waits until they have stopped accessing memory.
    void stop();
    // Ends the link if it has had no stream for too long, and closes streams whose stalled write keeps a closed window
    // from quiescing. Returns the time of the next check.
    double check_timeouts(double time);
    // Returns the IDs of the active streams.
    std::vector<uint32_t> streams();
    // Ends one stream as if its connection had failed.
    void hang_up(uint32_t number);

    const std::shared_ptr<TargetLink> link;

protected:
    struct Stream {
        Stream(Fd sock, EventQueue& events) : sock(std::move(sock)), notifier(events) {}
        virtual ~Stream() = default;
        uint32_t number = 0;
        std::atomic<TaskId> task{0};
        Fd sock;
        ArrivalNotifier notifier;
        // How the stream has ended. The status is ok after a graceful close.
        Status status = Status::peer_lost;
        std::string reason = "the initiator closed its connection";
        double contended_since = INFINITY;  // Since when another stream has had the slice that this one claims.
        // The slice being received (op is 0 if none) and its window. Guarded by StreamTarget::mutex_.
        uint64_t op = 0;
        uint32_t slice = 0;
        std::shared_ptr<Window> window;
    };

    // Starts a task for the stream. Returns the stream's ID, or 0 if the link has ended or has too many streams.
    uint32_t start(std::shared_ptr<Stream> stream);
    // Runs one step of the stream. Once that returns `done`, the stream must no longer access memory. A stream that waits
    // must notice when its socket is shut down.
    virtual Next serve(Stream& stream, Waiter& waiter) = 0;
    // Has every other stream take a step.
    void wake_others(const Stream& stream);
    // A retransmitted slice can arrive while the failed stream is still receiving the original. A stream therefore owns
    // a slice exclusively from a successful try_claim() to release_claim(). set_window() records the window it writes to.
    bool try_claim(Stream& stream, const Command& command);
    void set_window(Stream& stream, std::shared_ptr<Window> window);
    void release_claim(Stream& stream);

private:
    Next step(const std::shared_ptr<Stream>& stream, Waiter& waiter);
    void remove_stream(const std::shared_ptr<Stream>& stream, const std::string& reason);
    void end_link(Status status, const std::string& reason);

    std::mutex mutex_;
    std::condition_variable changed_;
    std::set<std::shared_ptr<Stream>> streams_;
    uint32_t next_stream_ = 1;
    double disconnected_at_ = 0;
    std::string last_reason_;
    bool done_ = false;
};

}  // namespace kvferry
