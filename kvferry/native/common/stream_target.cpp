#include "common/stream_target.hpp"

#include <algorithm>

namespace kvferry {

namespace {

// How long a link may take to reconnect after losing its last stream.
constexpr double kReconnectSeconds = 0.5;
// How long to wait for a write whose window has closed or whose slice was retransmitted on another stream.
constexpr double kStalledSeconds = 0.5;
constexpr size_t kMaxStreams = 64;

}  // namespace

std::vector<uint32_t> StreamTarget::streams() {
    std::lock_guard lock(mutex_);
    std::vector<uint32_t> numbers;
    for (auto& stream : streams_) numbers.push_back(stream->number);
    return numbers;
}

void StreamTarget::hang_up(uint32_t number) {
    std::lock_guard lock(mutex_);
    for (auto& stream : streams_)
        if (stream->number == number) shutdown(stream->sock.get(), SHUT_RDWR);
}

uint32_t StreamTarget::start(std::shared_ptr<Stream> stream) {
    uint32_t number;
    {
        std::lock_guard lock(mutex_);
        if (done_ || streams_.size() >= kMaxStreams) return 0;
        number = stream->number = next_stream_++;
        streams_.insert(stream);
        disconnected_at_ = 0;
    }
    auto self = shared_from_this();
    try {
        stream->task = link->context->tasks.start([self, stream](Waiter& waiter) { return self->step(stream, waiter); });
    } catch (const std::system_error& error) {  // The thread limit is reached.
        remove_stream(stream, error.what());
        throw;
    }
    return number;
}

Next StreamTarget::step(const std::shared_ptr<Stream>& stream, Waiter& waiter) {
    if (Next next = serve(*stream, waiter); next != Next::done) return next;
    if (stream->status == Status::ok || stream->status == Status::malformed) end_link(stream->status, stream->reason);
    shutdown(stream->sock.get(), SHUT_RDWR);
    stream->notifier.flush();
    remove_stream(stream, stream->reason);
    return Next::done;
}

void StreamTarget::wake_others(const Stream& stream) {
    std::lock_guard lock(mutex_);
    for (auto& other : streams_)
        if (other.get() != &stream) link->context->tasks.wake(other->task);
}

void StreamTarget::remove_stream(const std::shared_ptr<Stream>& stream, const std::string& reason) {
    link->expect_duplicates();
    std::lock_guard lock(mutex_);
    streams_.erase(stream);
    if (streams_.empty()) {
        disconnected_at_ = now();
        last_reason_ = reason;
        link->context->events.recheck_timers();
    }
    changed_.notify_all();
}

void StreamTarget::end_link(Status status, const std::string& reason) {
    {
        std::lock_guard lock(mutex_);
        if (done_) return;
        done_ = true;
        for (auto& stream : streams_) shutdown(stream->sock.get(), SHUT_RDWR);
    }
    link->end(status, reason);
}

void StreamTarget::stop() {
    end_link(Status::cancelled, "the link was dropped");
    std::unique_lock lock(mutex_);
    changed_.wait(lock, [&] { return streams_.empty(); });
}

double StreamTarget::check_timeouts(double time) {
    std::string reason;
    {
        std::lock_guard lock(mutex_);
        double due = INFINITY;
        for (auto& stream : streams_) {
            double closed_at = stream->window ? stream->window->closed_at.load() : INFINITY;
            if (time >= closed_at + kStalledSeconds) shutdown(stream->sock.get(), SHUT_RDWR);
            else due = std::min(due, closed_at + kStalledSeconds);
        }
        if (done_ || !streams_.empty() || !disconnected_at_) return due;
        if (time < disconnected_at_ + kReconnectSeconds) return disconnected_at_ + kReconnectSeconds;
        reason = last_reason_;
    }
    end_link(Status::peer_lost, reason);
    return INFINITY;
}

bool StreamTarget::try_claim(Stream& stream, const Command& command) {
    std::lock_guard lock(mutex_);
    for (auto& other : streams_) {
        if (!other->op || other->op != command.op || other->slice != command.slice) continue;
        stream.contended_since = std::min(stream.contended_since, now());
        if (now() >= stream.contended_since + kStalledSeconds) shutdown(other->sock.get(), SHUT_RDWR);
        return false;
    }
    stream.contended_since = INFINITY;
    stream.op = command.op;
    stream.slice = command.slice;
    return true;
}

void StreamTarget::set_window(Stream& stream, std::shared_ptr<Window> window) {
    std::lock_guard lock(mutex_);
    stream.window = std::move(window);
    // The window may have closed since the write was admitted.
    if (stream.window && std::isfinite(stream.window->closed_at.load())) link->context->events.recheck_timers();
}

void StreamTarget::release_claim(Stream& stream) {
    std::lock_guard lock(mutex_);
    stream.op = 0;
    stream.window.reset();
}

}  // namespace kvferry
