#include "shm/shm_link.hpp"

#include <algorithm>

#include "shm/liveness.hpp"

namespace kvferry {

namespace {

// Large enough to keep the target's threads busy, while bounding how long a high-priority batch waits.
constexpr uint64_t kMaxInFlightBytes = 16 << 20;
// With more bytes outstanding, the poller sleeps and leaves the CPU to the copying threads. One slice takes about as
// long as a wake-up (60 us).
constexpr uint64_t kMaxSpinBytes = kSliceBytes;
// The longest sleep between checks of the target. Its socket stays open after its death if a child has inherited it.
constexpr double kLivenessSeconds = 1.0;

}  // namespace

ShmLink::ShmLink(std::shared_ptr<Context> context, Fd sock, int ring, Fd sq_event, Fd cq_event)
    : Link(std::move(context)),
      sock_(std::move(sock)),
      ring_(ring),
      commands_(ring_),
      replies_(ring_),
      sq_event_(std::move(sq_event)),
      cq_event_(std::move(cq_event)) {}

Status ShmLink::submit(const Request& request, std::vector<Extent> extents) {
    if (ended_) return Status::peer_lost;
    std::shared_ptr<Batch> batch;
    Status status = prepare(request, extents, batch);
    if (status != Status::ok) return status;
    status = writes_.add(std::move(batch), now());
    if (status == Status::ok && !submit_slices()) {  // The poller must submit the remaining slices.
        backlogged_.store(true, std::memory_order_seq_cst);
        notify();
    }
    if (writes_.has_completions()) notify();
    return status;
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

bool ShmLink::is_target_alive() const {
    std::atomic_thread_fence(std::memory_order_acquire);
    uint32_t liveness = ring_.head().target_liveness.load(std::memory_order_relaxed);
    return liveness ? !(liveness & FUTEX_OWNER_DIED) : is_open(sock_.get());
}

bool ShmLink::make_progress() {
    take_replies();  // First, because replies free up space and only future replies can end a wait.
    backlogged_.store(false, std::memory_order_seq_cst);
    has_room_ = submit_slices();
    double time = now();
    for (uint64_t batch : writes_.expired(time)) abort_batch(batch, Status::deadline);
    if (replies_.broken()) end();
    return false;
}

bool ShmLink::has_results() const { return writes_.has_completions() || ended_; }

void ShmLink::take_completions(std::vector<Completion>& out) {
    writes_.completions(out);
}

bool ShmLink::expects_reply() const {
    uint64_t outstanding = writes_.outstanding_bytes();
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
    if (!replies_.is_empty() || backlogged_) return false;
    waiter.wake_at(std::min(now() + kLivenessSeconds, writes_.next_deadline()));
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
    if (!first) return;
    send_bye();
    shutdown(sock_.get(), SHUT_RDWR);
    Status lost = replies_.broken() ? Status::malformed : Status::peer_lost;
    writes_.fail_all(lost, now());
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
