#include "shm/shm_link.hpp"

#include <algorithm>

#include "shm/liveness.hpp"

namespace kvferry {

namespace {

// Reads up to this size run on the submitting thread, which is faster than handing them off.
constexpr uint64_t kInlineBytes = 256 << 10;
// Smaller reads do not justify waking a helper thread.
constexpr uint64_t kMinOffloadBytes = 1 << 20;
// Large enough to keep the target's threads busy, while bounding how long a high-priority batch waits.
constexpr uint64_t kMaxInFlightBytes = 16 << 20;
// With more bytes outstanding, the poller sleeps and leaves the CPU to the copying threads. One slice takes about as
// long as a wake-up (60 us).
constexpr uint64_t kMaxSpinBytes = kSliceBytes;
// The longest sleep between checks of the target. Its socket stays open after its death if a child has inherited it.
constexpr double kLivenessSeconds = 1.0;

Status readable(const PeerMemory& source, const std::vector<Extent>& extents) {
    if (!source.readable()) return Status::not_readable;
    for (const Extent& e : extents)
        if (!source.contains(e.src, e.length)) return Status::out_of_range;
    return Status::ok;
}

}  // namespace

ShmLink::ShmLink(std::shared_ptr<Context> context, Fd sock, int ring, Fd sq_event, Fd cq_event, PeerMemories memories)
    : Link(std::move(context)),
      sock_(std::move(sock)),
      ring_(ring),
      commands_(ring_),
      replies_(ring_),
      sq_event_(std::move(sq_event)),
      cq_event_(std::move(cq_event)),
      memories_(std::move(memories)) {}

Status ShmLink::submit(const Request& request, std::vector<Extent> extents) {
    if (ended_) return Status::peer_lost;
    uint64_t total = 0;
    for (const Extent& e : extents) total += e.length;
    if (request.read && total <= kInlineBytes && extents.size() <= kSliceExtents) return read_inline(request, extents);
    std::shared_ptr<Batch> batch;
    Status status = prepare(request, extents, batch);
    if (status != Status::ok) return status;
    if (request.read) {
        if (request.remote_region >= memories_.size()) return Status::not_registered;
        status = readable(*memories_[request.remote_region], batch->extents);
        if (status == Status::ok) status = reads_.add(std::move(batch), now());
        notify();
        return status;
    }
    status = writes_.add(std::move(batch), now());
    if (status == Status::ok && !submit_slices()) {  // The poller must submit the remaining slices.
        backlogged_.store(true, std::memory_order_seq_cst);
        notify();
    }
    if (writes_.has_completions()) notify();
    return status;
}

// Performs a small read on the calling thread.
Status ShmLink::read_inline(const Request& request, const std::vector<Extent>& extents) {
    AccessGuard guard(*this);
    RegionRef local;
    Status status = check(request, extents, local);
    if (status == Status::ok && request.remote_region >= memories_.size()) status = Status::not_registered;
    if (status == Status::ok) status = readable(*memories_[request.remote_region], extents);
    if (status != Status::ok) return status;
    double started = now();
    Completion done{request.id, Status::deadline, 0, 0};
    if (!reads_.has_room()) return Status::busy;
    if (ended_) return Status::peer_lost;
    if (request.deadline > started) {
        done.status = copy(request, local->base, extents.data(), extents.size());
        done.seconds = now() - started;
    }
    if (done.status == Status::ok)
        for (const Extent& e : extents) done.nbytes += e.length;
    reads_.add_completion(done);
    notify();
    return Status::ok;
}

// Writes as many slices to the ring as fit. Returns false if the rest must wait for replies.
bool ShmLink::submit_slices() {
    if (!writes_.has_slices()) return true;
    bool wake = false, room = true;
    {
        std::lock_guard lock(commands_mutex_);
        Job job;
        while (!ended_) {
            if (writes_.in_flight_bytes() >= kMaxInFlightBytes) {
                room = !writes_.has_slices();
                break;
            }
            if (!writes_.take(job)) break;
            size_t body = job.slice_info().count * sizeof(Extent);
            uint8_t* at = commands_.reserve(body);
            if (!at) {
                writes_.requeue(job, false, now());
                room = false;
                break;
            }
            Command command = job.command();
            command.source = static_cast<uint16_t>(job.batch->request.local_region);
            memcpy(at, &command, sizeof command);
            memcpy(at + sizeof command, job.extents(), body);
            wake = commands_.publish() || wake;
        }
    }
    if (wake) signal_shared_event(sq_event_.get());
    return room;
}

Status ShmLink::note(const std::string& data) {
    if (data.size() > kMaxNoteBytes) return Status::out_of_range;
    bool wake;
    {
        std::lock_guard lock(commands_mutex_);
        if (ended_) return Status::peer_lost;
        uint8_t* at = commands_.reserve(data.size());
        if (!at) return Status::busy;
        Command command{};
        command.kind = Kind::note;
        command.nbytes = data.size();
        memcpy(at, &command, sizeof command);
        memcpy(at + sizeof command, data.data(), data.size());
        wake = commands_.publish();
    }
    if (wake) signal_shared_event(sq_event_.get());
    return Status::ok;
}

void ShmLink::cancel(uint64_t batch) { abort_batch(batch, Status::cancelled); }

void ShmLink::abort_batch(uint64_t batch, Status status) {
    uint64_t op = 0;
    {
        // The lock keeps further slices out of the ring. The target checks the cancellation slot after each copy.
        std::lock_guard lock(commands_mutex_);
        if (writes_.abort_batch(batch, status, now(), op) && op) {
            ring_.head().cancelled[op % kOpSlots].store(op, std::memory_order_seq_cst);
            std::atomic_thread_fence(std::memory_order_seq_cst);
        }
    }
    reads_.abort_batch(batch, status, now(), op);
    notify();
}

bool ShmLink::take_replies() {
    if (replies_.is_empty()) return false;
    std::lock_guard lock(replies_mutex_);
    Reply reply;
    bool any = false;
    while (replies_.take(reply)) {
        any = true;
        bool known = is_status(reply.status);
        writes_.acknowledge(reply.op, reply.slice, known ? static_cast<Status>(reply.status) : Status::malformed, now());
    }
    return any;
}

Status ShmLink::copy(const Request& request, uint8_t* to, const Extent* extents, size_t count) {
    RingHeader& head = ring_.head();
    uint32_t region = request.remote_region;
    head.readers.fetch_add(1, std::memory_order_seq_cst);
    bool closed = region < 64 && (head.closed_regions.load(std::memory_order_seq_cst) >> region & 1);
    Status status = closed ? Status::not_registered : memories_[region]->copy(to, extents, count);
    head.readers.fetch_sub(1, std::memory_order_seq_cst);
    // If the target has exited, its pages may have been reused during the copy.
    return status == Status::ok && !is_target_alive() ? Status::peer_lost : status;
}

// Returns whether the target outlived all reads so far. The liveness futex avoids polling the socket, which would add 1
// us to a 1.8 us read.
bool ShmLink::is_target_alive() const {
    std::atomic_thread_fence(std::memory_order_acquire);
    uint32_t liveness = ring_.head().target_liveness.load(std::memory_order_relaxed);
    return liveness ? !(liveness & FUTEX_OWNER_DIED) : is_open(sock_.get());
}

// Copies one slice of a read. Returns false if none is queued.
bool ShmLink::copy_one() {
    AccessGuard guard(*this);
    Job job;
    if (ended_ || !reads_.take(job)) return false;
    Status status = job.batch->aborted ? Status::cancelled
                                       : copy(job.batch->request, job.batch->local->base, job.extents(), job.slice_info().count);
    reads_.acknowledge(job.batch->op, job.slice, status, now());
    reads_.unpin(job.batch, now());
    return true;
}

// Offers queued reads to a helper thread.
void ShmLink::offload_reads() {
    if (reads_.outstanding_bytes() < kMinOffloadBytes) return;
    auto guard = std::make_shared<AccessGuard>(*this);
    context_->tasks.offer([this, guard] {
        bool has_copied = copy_one();
        if (reads_.has_completions()) notify();
        return has_copied;
    });
}

ShmLink::AccessGuard::AccessGuard(ShmLink& link) : link_(link) { link_.num_guards_.fetch_add(1, std::memory_order_seq_cst); }

ShmLink::AccessGuard::~AccessGuard() {
    std::lock_guard lock(link_.guards_mutex_);  // The link may be destroyed as soon as the count reaches zero.
    link_.num_guards_.fetch_sub(1, std::memory_order_seq_cst);
    link_.guards_changed_.notify_all();
}

bool ShmLink::make_progress() {
    take_replies();  // First, because replies free up space and only future replies can end a wait.
    backlogged_.store(false, std::memory_order_seq_cst);
    has_room_ = submit_slices();
    if (reads_.has_slices()) {
        offload_reads();
        copy_one();
        return true;
    }
    double time = now();
    for (uint64_t batch : writes_.expired(time)) abort_batch(batch, Status::deadline);
    for (uint64_t batch : reads_.expired(time)) abort_batch(batch, Status::deadline);
    if (replies_.broken()) end();
    return false;
}

bool ShmLink::has_results() const { return reads_.has_completions() || writes_.has_completions() || ended_; }

void ShmLink::take_completions(std::vector<Completion>& out) {
    writes_.completions(out);
    reads_.completions(out);
}

bool ShmLink::expects_reply() const {
    uint64_t outstanding = writes_.outstanding_bytes() + reads_.outstanding_bytes();
    return has_room_ && outstanding && outstanding <= kMaxSpinBytes;
}

bool ShmLink::spin() {
    store_if_changed(ring_.head().initiator_cpu, current_cpu());
    uint32_t target_cpu = ring_.head().target_cpu.load(std::memory_order_relaxed);
    return spinner_.spin_for_peer(target_cpu, [&] { return !replies_.is_empty() || has_news(); });
}

bool ShmLink::begin_wait(Waiter& waiter) {
    RingHeader& head = ring_.head();
    store_if_changed(head.initiator_cpu, 0);
    if (!has_room_) head.cq_wake_at.store(replies_.taken() + (writes_.in_flight_slices() + 1) / 2, std::memory_order_relaxed);
    head.cq_waiting.store(has_room_ ? on_last : on_count, std::memory_order_seq_cst);
    std::atomic_thread_fence(std::memory_order_seq_cst);
    if (!replies_.is_empty() || reads_.has_slices() || backlogged_) return false;
    waiter.wake_at(std::min({now() + kLivenessSeconds, writes_.next_deadline(), reads_.next_deadline()}));
    waiter.watch(cq_event_.get(), POLLIN);
    waiter.watch(sock_.get(), POLLIN | POLLRDHUP);
    return true;
}

void ShmLink::end_wait(const Waiter& waiter) {
    ring_.head().cq_waiting.store(awake, std::memory_order_relaxed);
    bool is_signaled = waiter.has_fired(cq_event_.get());
    if (is_signaled) clear_event(cq_event_.get());
    if (waiter.has_fired(sock_.get()) || (!is_signaled && !is_target_alive())) {
        take_replies();  // Replies written before the target disconnected are valid.
        end();
    }
}

void ShmLink::end() {
    bool first;
    {
        std::lock_guard lock(commands_mutex_);
        first = !ended_.exchange(true);
        // Must be visible before the memory of failed batches is reused.
        ring_.head().abandoned.store(1, std::memory_order_seq_cst);
        std::atomic_thread_fence(std::memory_order_seq_cst);
    }
    if (first) send_bye();
    {
        std::unique_lock lock(guards_mutex_);  // Every caller waits, since each may free the memory on return.
        guards_changed_.wait(lock, [&] { return num_guards_.load(std::memory_order_seq_cst) == 0; });
    }
    if (!first) return;
    shutdown(sock_.get(), SHUT_RDWR);
    Status lost = replies_.broken() ? Status::malformed : Status::peer_lost;
    writes_.fail_all(lost, now());
    reads_.fail_all(lost, now());
    notify();
}

void ShmLink::send_bye() {
    std::lock_guard lock(commands_mutex_);
    uint8_t* at = commands_.reserve(0);
    if (!at) return;
    Command bye{};
    bye.kind = Kind::bye;
    memcpy(at, &bye, sizeof bye);
    commands_.publish();
    signal_shared_event(sq_event_.get());
}

}  // namespace kvferry
