#include "shm/shm_target.hpp"

#include "common/shared_copy.hpp"

namespace kvferry {

namespace {

// Copying a smaller slice costs less than waking a helper for the slices behind it.
constexpr uint64_t kMinOffloadSliceBytes = 128 << 10;

}  // namespace

ShmTarget::ShmTarget(std::shared_ptr<TargetLink> link, Fd sock, int ring, Fd sq_event, Fd cq_event, PeerMemories memories)
    : link(std::move(link)),
      notifier_(this->link->context->events),
      sock_(std::move(sock)),
      ring_(ring),
      commands_(ring_),
      replies_(ring_),
      sq_event_(std::move(sq_event)),
      cq_event_(std::move(cq_event)),
      liveness_(ring),
      memories_(std::move(memories)) {}

void ShmTarget::start() {
    task_ = link->context->tasks.start([self = shared_from_this()](Waiter& waiter) { return self->step(waiter); });
    if (malformed_) flag_malformed();  // A helper may have found it before the task's ID was known.
}

Next ShmTarget::step(Waiter& waiter) {
    if (std::exchange(is_waiting_, false)) {
        ring_.head().sq_waiting.store(awake, std::memory_order_relaxed);
        is_closed_ = waiter.has_fired(sock_.get());  // The socket carries no data after the handshake.
        if (waiter.has_fired(sq_event_.get())) clear_event(sq_event_.get());
        spinner_.record_sleep();
    }
    if (malformed_) return finish(Status::malformed, "the initiator violated the ring protocol");
    if (stopping_) return finish(Status::cancelled, "the link was dropped");
    notifier_.flush_if_due();
    Command command;
    auto taken = take(command, body_);
    // A closed connection is drained first, of a BYE or of writes that will be discarded.
    if (taken == CommandReader::Taken::none)
        return is_closed_ ? finish(Status::peer_lost, "the initiator closed its connection") : wait_for_work(waiter);
    if (taken == CommandReader::Taken::command && command.kind == Kind::bye)
        return finish(Status::ok, "the initiator closed the link gracefully");
    if (taken == CommandReader::Taken::malformed || !handle(command, body_)) malformed_ = true;
    return Next::again;
}

Next ShmTarget::finish(Status status, const char* reason) {
    stopping_ = true;
    notifier_.flush();
    wait_for_helpers();
    liveness_.reset();
    shutdown(sock_.get(), SHUT_RDWR);
    link->end(status, reason);
    std::lock_guard lock(tasks_mutex_);
    done_ = true;
    tasks_changed_.notify_all();
    return Next::done;
}

void ShmTarget::stop() {
    stopping_ = true;
    link->context->tasks.wake(task_);
}

void ShmTarget::wait_done() {
    std::unique_lock lock(tasks_mutex_);
    tasks_changed_.wait(lock, [&] { return done_.load(); });
}

Next ShmTarget::wait_for_work(Waiter& waiter) {
    RingHeader& head = ring_.head();
    if (waiter.may_spin()) {
        uint32_t initiator = head.initiator_cpu.load(std::memory_order_relaxed);
        migrator_.avoid(initiator);
        store_if_changed(head.target_cpu, current_cpu());
        if (spinner_.spin_for_peer(initiator, [&] { return !commands_.is_empty() || stopping_ || malformed_; })) return Next::again;
    }
    notifier_.flush();
    head.target_cpu.store(0, std::memory_order_relaxed);
    head.sq_waiting.store(on_any, std::memory_order_seq_cst);
    std::atomic_thread_fence(std::memory_order_seq_cst);
    is_waiting_ = true;
    if (!commands_.is_empty()) return Next::again;
    waiter.watch(sq_event_.get(), POLLIN);
    waiter.watch(sock_.get(), POLLIN | POLLRDHUP);
    return Next::wait;
}

// Makes the serving task end the link with a protocol error. Thread-safe.
void ShmTarget::flag_malformed() {
    malformed_ = true;
    link->context->tasks.wake(task_);
}

bool ShmTarget::handle(Command& command, std::vector<uint8_t>& body) {
    switch (command.kind) {
        case Kind::note:
            if (command.nbytes > body.size() || command.nbytes > kMaxNoteBytes) return false;
            wait_for_helpers();  // A note is ordered after all earlier writes.
            return link->note(std::string(reinterpret_cast<const char*>(body.data()), command.nbytes));
        case Kind::write: break;
        default: return false;
    }
    if (command.nbytes >= kMinOffloadSliceBytes && !commands_.is_empty())
        link->context->tasks.offer([self = shared_from_this(), own = std::vector<uint8_t>()]() mutable { return self->assist(own); });
    write(command, body, false);
    return true;
}

CommandReader::Taken ShmTarget::take(Command& command, std::vector<uint8_t>& body) {
    std::lock_guard lock(taking_mutex_);
    return commands_.take(command, body, false);
}

// Copies one write slice alongside the serving task. Returns false if none is queued.
bool ShmTarget::assist(std::vector<uint8_t>& body) {
    Command command;
    {
        std::lock_guard taking(taking_mutex_);
        if (stopping_ || malformed_ || commands_.take(command, body, true) != CommandReader::Taken::command) return false;
        std::lock_guard lock(tasks_mutex_);
        ++tasks_;
    }
    write(command, body, true);
    std::lock_guard lock(tasks_mutex_);
    if (!--tasks_) tasks_changed_.notify_all();
    return true;
}

// Waits for all slices that helpers have taken so far. Each is being copied on another thread.
void ShmTarget::wait_for_helpers() {
    std::lock_guard taking(taking_mutex_);
    std::unique_lock lock(tasks_mutex_);
    tasks_changed_.wait(lock, [&] { return tasks_ == 0; });
}

void ShmTarget::write(const Command& command, const std::vector<uint8_t>& body, bool is_helper) {
    size_t count = command.count;
    if (count > kSliceExtents || count * sizeof(Extent) > body.size() || command.nbytes > kMaxSliceBytes ||
        command.source >= memories_.size()) {
        flag_malformed();
        return;
    }
    auto* extents = reinterpret_cast<const Extent*>(body.data());
    uint64_t nbytes = 0;
    bool inside = true;
    for (size_t i = 0; i < count; ++i) {
        if (extents[i].length > kMaxSliceBytes) inside = false;
        nbytes += extents[i].length;
        inside = inside && memories_[command.source]->contains(extents[i].src, extents[i].length);
    }
    Status status = Status::ok;
    auto state = TargetLink::SliceState::malformed;
    if (!inside || nbytes != command.nbytes) {
        flag_malformed();
        return;
    }
    if (command.slices == 1 && command.slice == 0 && command.op) {
        write_single_slice(command, extents, is_helper);
        return;
    }
    if ((state = link->look_up(command, status)) == TargetLink::SliceState::malformed) {
        flag_malformed();
        return;
    }
    if (state == TargetLink::SliceState::duplicate) {
        send_reply(command, status, true);
        return;
    }
    Admission admission = admit(*link, command, extents, count);
    status = admission.status == Status::ok ? copy_slice(command, extents, admission) : admission.status;
    if (status == Status::ok && !is_open(sock_.get())) status = Status::peer_lost;
    auto finished = link->finish(command, status);
    if (finished.arrived) link->record_arrival(command, finished.nbytes);
    send_reply(command, status, finished.done);  // Reply first: the initiator is waiting.
    if (admission.window) link->context->windows.end_write(admission.window);
    if (!finished.arrived) return;
    if (is_helper) link->context->events.notify();
    else notifier_.arrived(finished.nbytes);
}

// Fast path for a single-slice batch. As on the general path, the arrival event is queued before the initiator sees OK.
void ShmTarget::write_single_slice(const Command& command, const Extent* extents, bool is_helper) {
    Admission admission = admit(*link, command, extents, command.count);
    Status status = admission.status == Status::ok ? copy_slice(command, extents, admission) : admission.status;
    bool wake = false;
    bool arrived = false;
    if (status != Status::ok) {
        put_reply(command, status, true, wake);
    } else {
        // Reply before the liveness system call to keep that call off the latency path. An initiator that is still
        // connected, or has consumed the reply, was alive during the copy. Otherwise the data may be corrupt, but no
        // one saw the OK, so the event is dropped.
        arrived = link->context->events.push_if(link->make_arrival_event(command, command.nbytes), [&] {
            uint64_t written = put_reply(command, Status::ok, true, wake);
            return is_open(sock_.get()) || replies_.is_read(written);
        });
    }
    // End the write before waking a thread that may take this CPU. Closing the window then needs no quiet event.
    if (admission.window) link->context->windows.end_write(admission.window);
    if (wake) signal_shared_event(cq_event_.get());
    if (arrived && is_helper) link->context->events.notify();
    else if (arrived) notifier_.arrived(command.nbytes);
}

Status ShmTarget::copy_slice(const Command& command, const Extent* extents, Admission& admission) {
    Status status = copy(command, extents, admission.region->base);
    if (status != Status::ok) return status;
    // An initiator publishes a cancellation before it reuses the source pages, so checking after the copy catches
    // corrupt data.
    std::atomic_thread_fence(std::memory_order_seq_cst);
    RingHeader& head = ring_.head();
    if (head.cancelled[command.op % kOpSlots].load(std::memory_order_seq_cst) == command.op) return Status::cancelled;
    return head.abandoned.load(std::memory_order_seq_cst) ? Status::peer_lost : Status::ok;
}

// Shares a large slice with a helper, unless that could take the next slice instead. An initiator polls for the reply to
// up to kSliceBytes, on the CPU that the helper may need.
Status ShmTarget::copy(const Command& command, const Extent* extents, uint8_t* dst) {
    const PeerMemory& source = *memories_[command.source];
    if (command.nbytes <= kSliceBytes || !commands_.is_empty()) return source.copy(dst, extents, command.count);
    auto shared = std::make_shared<SharedCopy>(source, dst, extents, command.count, command.nbytes);
    link->context->tasks.offer([shared] {
        shared->work();
        return false;
    });
    return shared->finish();
}

void ShmTarget::send_reply(const Command& command, Status status, bool last) {
    bool wake = false;
    put_reply(command, status, last, wake);
    if (wake) signal_shared_event(cq_event_.get());
}

// Appends an ACK and returns the total number of replies written, including this one.
uint64_t ShmTarget::put_reply(const Command& command, Status status, bool last, bool& wake) {
    Reply reply{kMagic, ReplyKind::ack, static_cast<uint8_t>(status), 0, command.op, command.slice, 0, command.nbytes};
    std::lock_guard lock(replies_mutex_);
    // A helper's reply can follow the one that ended the batch, and the initiator still needs a wake-up for it.
    last = last || link->is_done(command.op);
    if (!replies_.put(reply, last, wake)) flag_malformed();
    return replies_.written();
}

}  // namespace kvferry
