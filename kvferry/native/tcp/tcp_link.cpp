#include "tcp/tcp_link.hpp"

#include <algorithm>
#include <cstring>

namespace kvferry {

namespace {

constexpr size_t kMaxNotes = 256;
// Each socket poll is a system call, so yield after only a few.
constexpr int kPollsPerYield = 4;
// Batches up to this size are sent by the submitting thread if a stream is free.
constexpr uint64_t kInlineBytes = 64 << 10;
constexpr size_t kInlineExtents = 16;  // Each extent costs about 250 ns in the kernel.
// With more bytes outstanding, the poller sleeps and leaves the CPU to the streams' tasks.
constexpr uint64_t kMaxSpinBytes = 64 << 10;
// How soon a stream tries again to take a queued slice that has to wait for another batch.
constexpr double kRetrySeconds = 1e-3;

}  // namespace

void TcpLink::add_stream(Fd sock) {
    int flags = fcntl(sock.get(), F_GETFL);
    fcntl(sock.get(), F_SETFL, flags | O_NONBLOCK);
    auto stream = std::make_shared<Stream>(std::move(sock), balancer_);
    {
        std::lock_guard lock(streams_mutex_);
        if (ended_) throw std::invalid_argument("the link has ended");
        streams_.push_back(stream);
        park_surplus();
        limit_unsent(*stream);
        if (!note_stream_) note_stream_ = stream.get();
        ++running_;
    }
    try {
        stream->task = context_->tasks.start([this, stream](Waiter& waiter) { return step_stream(stream, waiter); });
    } catch (...) {
        std::lock_guard lock(streams_mutex_);
        streams_.pop_back();
        note_stream_ = streams_.empty() ? nullptr : streams_.front().get();
        --running_;
        stream_exited_.notify_all();
        throw;
    }
    activate(*stream);  // Slices may already be queued.
}

size_t TcpLink::streams() {
    std::lock_guard lock(streams_mutex_);
    return static_cast<size_t>(std::count_if(streams_.begin(), streams_.end(), [](auto& stream) { return !stream->retired; }));
}

std::vector<TcpLink::StreamStats> TcpLink::stats() {
    std::lock_guard lock(streams_mutex_);
    std::vector<StreamStats> found;
    for (auto& stream : streams_) {
        std::lock_guard own(stream->mutex);
        found.push_back({stream->moved, stream->busy});
    }
    return found;
}

Status TcpLink::submit(const Request& request, std::vector<Extent> extents) {
    if (ended_) return Status::peer_lost;
    std::shared_ptr<Batch> batch;
    Status status = prepare(request, extents, batch, choose_slice_bytes(extents));
    if (status != Status::ok) return status;
    bool small = batch->extents.size() <= kInlineExtents && batch->nbytes <= kInlineBytes;
    size_t slices = batch->slices.size();
    status = batches_.add(std::move(batch), now());
    if (status != Status::ok) return status;
    if (batches_.has_completions() || std::isfinite(request.deadline)) notify();
    if (!small || !send_inline(nullptr) || batches_.has_slices()) activate_for(slices);
    return Status::ok;
}

// Sends queued frames from the calling thread, on `required` or, if that is null, any stream. Returns false if none is
// free.
bool TcpLink::send_inline(Stream* required) {
    std::lock_guard lock(streams_mutex_);
    for (auto& stream : streams_) {
        if (required && required != stream.get()) continue;
        std::unique_lock own(stream->mutex, std::try_to_lock);
        if (!own || stream->sending || stream->broken || stream->parked) continue;
        Step step = send(*stream);
        own.unlock();
        if (step == Step::blocked || step == Step::broken) activate(*stream);
        if (!stream->active && !stream->watched) notify();  // The poller must now watch this stream.
        return true;
    }
    return false;
}

Status TcpLink::note(const std::string& data) {
    if (data.size() > kMaxNoteBytes) return Status::out_of_range;
    if (ended_) return Status::peer_lost;
    {
        std::lock_guard lock(notes_mutex_);
        if (notes_.size() >= kMaxNotes) return Status::busy;
        notes_.push_back(data);
    }
    if (!send_inline(note_stream_)) activate_all();
    return Status::ok;
}

void TcpLink::cancel(uint64_t batch) { abort_batch(batch, Status::cancelled); }

void TcpLink::abort_batch(uint64_t batch, Status status) {
    uint64_t op = 0;
    if (!batches_.abort_batch(batch, status, now(), op)) return;
    if (op) {  // A stream may be blocked on its peer while it pins this batch.
        std::lock_guard lock(streams_mutex_);
        for (auto& stream : streams_)
            if (stream->active) wake_task(*stream);
    }
    notify();
}

void TcpLink::activate(Stream& stream) {
    stream.active.store(true, std::memory_order_seq_cst);
    wake_task(stream);
}

// Wakes one idle stream per slice. If too few are idle, wakes all streams, since active ones may be blocked on the
// peer.
void TcpLink::activate_for(size_t slices) {
    std::atomic_thread_fence(std::memory_order_seq_cst);
    std::lock_guard lock(streams_mutex_);
    auto idle = [](auto& stream) { return !stream->active && !stream->broken && !stream->awaits_ack && !stream->parked; };
    bool enough_idle = slices <= static_cast<size_t>(std::count_if(streams_.begin(), streams_.end(), idle));
    for (auto& stream : streams_) {
        if (stream->parked || (enough_idle && (!slices || !idle(stream)))) continue;
        activate(*stream);
        if (enough_idle) --slices;
    }
}

void TcpLink::activate_all() {
    std::atomic_thread_fence(std::memory_order_seq_cst);
    std::lock_guard lock(streams_mutex_);
    for (auto& stream : streams_) activate(*stream);
}

bool TcpLink::make_progress() {
    for (uint64_t batch : batches_.expired(now())) abort_batch(batch, Status::deadline);
    poll_idle_streams();
    return false;
}

bool TcpLink::has_results() const { return batches_.has_completions() || broken_.load() || done_.load(); }

bool TcpLink::expects_reply() const {
    uint64_t outstanding = batches_.outstanding_bytes();
    return outstanding && outstanding <= kMaxSpinBytes;
}

bool TcpLink::spin() {
    return spinner_.spin([&] { return poll_idle_streams() || has_news(); }, kPollsPerYield);
}

// Receives on the streams whose own tasks are idle. Returns whether any had activity.
bool TcpLink::poll_idle_streams() {
    bool any = false;
    std::lock_guard lock(streams_mutex_);
    for (auto& stream : streams_) {
        if (stream->active || stream->broken || ended_) continue;
        std::unique_lock own(stream->drive, std::try_to_lock);
        if (!own || stream->active) continue;
        Step step = receive(*stream);
        any = any || step != Step::idle;
        if (step == Step::malformed) malformed_ = true;
        if (step != Step::broken && step != Step::malformed) continue;
        stream->broken = true;
        wake_task(*stream);  // The stream's task requeues its slices and ends.
    }
    return any;
}

bool TcpLink::begin_wait(Waiter& waiter) {
    waiter.wake_at(batches_.next_deadline());
    std::lock_guard lock(streams_mutex_);
    for (auto& stream : streams_)
        if (!stream->active && !stream->broken && !ended_) {
            stream->watched = true;
            waiter.watch(stream->sock.get(), POLLIN);
        }
    return true;
}

void TcpLink::end_wait(const Waiter&) {
    std::lock_guard lock(streams_mutex_);
    for (auto& stream : streams_) stream->watched = false;
}

void TcpLink::end() {
    stop_streams();
    std::unique_lock lock(streams_mutex_);
    stream_exited_.wait(lock, [&] { return running_ == 0; });
    lock.unlock();
    fail_all();
    notify();
}

void TcpLink::fail_all() {
    batches_.fail_all(malformed_ ? Status::malformed : Status::peer_lost, now());
    done_ = true;
}

// Asks the tasks of all streams to end. The last one fails the remaining batches.
void TcpLink::stop_streams() {
    std::lock_guard lock(streams_mutex_);
    if (ended_.exchange(true)) return;
    for (auto& stream : streams_) wake_task(*stream);
}

Next TcpLink::step_stream(const std::shared_ptr<Stream>& stream, Waiter& waiter) {
    Stream& s = *stream;
    if (!ended_ && !s.broken) {
        if (!s.active) return Next::wait;
        Step step = drive(s, waiter);
        if (step == Step::moved) return Next::again;
        s.worker.mark_idle();
        if (step == Step::idle && !s.watched) notify();  // The poller must now watch this stream.
        if (step == Step::idle || step == Step::blocked) return Next::wait;
        if (step == Step::malformed) malformed_ = true;
        s.broken = true;
    }
    s.worker.mark_idle();
    if (malformed_) stop_streams();
    remove_stream(stream);
    return Next::done;
}

void TcpLink::remove_stream(const std::shared_ptr<Stream>& stream) {
    Stream& s = *stream;
    bool broken = s.broken;
    {
        std::lock_guard own(s.drive);
        std::lock_guard lock(s.mutex);
        s.broken = true;
        if (!broken && !s.sending) {
            Command bye{};
            bye.magic_or_size = kMagic;
            bye.kind = Kind::bye;
            bye = seal(bye);
            [[maybe_unused]] ssize_t done = ::send(s.sock.get(), &bye, sizeof bye, MSG_DONTWAIT | MSG_NOSIGNAL);
        }
        shutdown(s.sock.get(), broken ? SHUT_RDWR : SHUT_WR);
        requeue_all(s);
    }
    std::lock_guard lock(streams_mutex_);
    streams_.erase(std::find(streams_.begin(), streams_.end(), stream));
    note_stream_ = streams_.empty() ? nullptr : streams_.front().get();
    if (broken && !s.retired) ++broken_;
    park_surplus();
    for (auto& other : streams_) activate(*other);
    if (!--running_ && ended_) fail_all();
    notify();
    stream_exited_.notify_all();
}

// Returns whether a slice or note is queued that this stream could send.
bool TcpLink::has_more(const Stream& s) {
    if (!s.parked && batches_.has_slices()) return true;
    std::lock_guard lock(notes_mutex_);
    return !notes_.empty() && note_stream_ == &s;
}

// Returns whether the stream awaits no reply, or only the ACK of the link's last write. The caller holds its mutex.
bool TcpLink::can_leave_to_poller(const Stream& s) const {
    return s.unacked.empty() || (s.unacked.size() == 1 && !batches_.has_slices());
}

// Sends and receives once. Returns `moved` to be called again, `blocked` if `waiter` waits for the peer, and `idle` if no
// work is left. Any other result means that the stream has failed.
TcpLink::Step TcpLink::drive(Stream& s, Waiter& waiter) {
    std::lock_guard driving(s.drive);
    if (std::exchange(s.has_spun, false)) s.spinner.record_sleep();
    if (waiter.may_spin()) s.worker.mark_busy();
    Step got = receive(s), sent;
    bool finished;
    {
        std::lock_guard lock(s.mutex);
        sent = send(s);
        finished = (sent == Step::idle || sent == Step::moved) && got == Step::idle && can_leave_to_poller(s);
        if (finished) {  // Deactivate under the lock, or a frame that another thread just began would be stranded.
            s.awaits_ack = !s.unacked.empty();
            s.active.store(false, std::memory_order_seq_cst);
        }
    }
    if (got == Step::malformed) return got;
    if (sent == Step::broken || got == Step::broken) return Step::broken;
    bool has_moved = sent == Step::moved || got == Step::moved;
    if (finished) {
        std::atomic_thread_fence(std::memory_order_seq_cst);
        if (!has_more(s)) {
            s.has_retried = false;
            return Step::idle;
        }
        s.active = true;
    }
    if (has_moved) s.has_retried = false;
    if (has_moved || (finished && !std::exchange(s.has_retried, true))) return Step::moved;
    return await_peer(s, waiter, sent == Step::blocked);
}

// Continues drive() when only the peer can unblock the stream. `is_full` is whether the socket accepts no more bytes.
TcpLink::Step TcpLink::await_peer(Stream& s, Waiter& waiter, bool is_full) {
    bool expects_soon = slice_bytes_ == kSliceBytes;  // Smaller slices mean a slow stream, whose socket stays full for long.
    if (!is_full) {
        std::lock_guard lock(s.mutex);
        if (may_take_slice(s) && batches_.has_slices()) waiter.wake_at(now() + kRetrySeconds);
        // The reply to a large send takes longer than a wake-up. Spinning for it would add 10% CPU time to a 400 KiB batch.
        expects_soon = s.unacked_bytes <= kMaxSpinBytes;
    }
    Step step = Step::idle;
    auto progresses = [&] {
        if ((step = receive(s)) != Step::idle) return true;
        if (!is_full) return false;
        std::lock_guard lock(s.mutex);
        return (step = send(s)) != Step::blocked;
    };
    if (expects_soon && waiter.may_spin()) {
        if (s.spinner.spin(progresses, kPollsPerYield)) return step == Step::idle ? Step::moved : step;
        s.has_spun = true;
    }
    waiter.watch(s.sock.get(), static_cast<short>(POLLIN | (is_full ? POLLOUT : 0)));
    return Step::blocked;
}

}  // namespace kvferry
