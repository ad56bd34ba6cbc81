#if KVFERRY_VERBS
#include "rdma/verbs_link.hpp"

#include <endian.h>

#include <algorithm>

#include "common/deferred.hpp"

namespace kvferry {

namespace {

// Each slice costs both ends a completion and often a wake-up. On a fast rail, slices grow until they take this long,
// provided that the batch still has enough of them to spread over the rails.
constexpr double kSliceSeconds = 200e-6;
constexpr uint64_t kMaxFastSliceBytes = 4 << 20;
constexpr uint64_t kMinSlices = 8;
// A smaller sample would measure round-trip latency instead of throughput.
constexpr uint64_t kMinSampleBytes = 256 << 10;
// Caps a rail's estimated slowdown relative to the fastest, so a slow rail still gets slices and its estimate can
// recover.
constexpr double kMaxSlowdown = 8;
// If an aborted slice is still on the NIC after this long, the peer is unresponsive and the rail is failed.
constexpr double kAbortSeconds = 0.2;
// A working NIC flushes a failed queue pair immediately; this only bounds the wait for a broken one.
constexpr double kFlushSeconds = 5;
// A rail has stalled once it has waited this many times as long as for its recent completions.
constexpr double kStallMultiple = 4;
constexpr int kPollsPerYield = 16;
// Bounds a rail's rkey cache against a target that never sends CLOSED. At the limit the rail fails, and its replacement
// starts with an empty cache.
constexpr size_t kMaxScopes = 4096;
// With more bytes outstanding, the poller sleeps instead of spinning.
constexpr uint64_t kMaxSpinBytes = 64 << 10;
constexpr int kCompletions = 32;
constexpr uint64_t kMarker = 0;

// The last work request of a slice has an odd wr_id; the others use the even number below it.
constexpr uint64_t make_wr_id(uint64_t id, bool last) { return 2 * id + last; }
inline uint32_t requests_for(const Job& job) { return job.slice_info().count + 1; }

// Maps a failed completion to the slice's status. Returns ok if the rail or peer is at fault and the slice can be
// retried.
Status classify_error(ibv_wc_status reason) {
    switch (reason) {
        case IBV_WC_REM_ACCESS_ERR: return Status::stale_window;
        case IBV_WC_LOC_PROT_ERR: return Status::not_registered;
        default: return Status::ok;
    }
}

}  // namespace

uint32_t VerbsLink::add_rail(Fd sock, ibv_qp* qp, PieceTables local, Mailbox mailbox) {
    std::lock_guard lock(mutex_);
    if (ended_) throw std::invalid_argument("the link has ended");
    auto rail = std::make_shared<Rail>(next_rail_++, std::move(sock), qp);
    if (rail->queue.inline_bytes() < sizeof(Command) || rail->queue.send_depth() < kSliceExtents + 2)
        throw std::invalid_argument("the queue pair's max_send_wr or max_inline_data is too small");
    rail->local = std::move(local);
    rail->mailbox = mailbox;
    rails_.push_back(rail);
    submit_slices();
    notify();  // The poller must now watch this rail.
    return rail->number;
}

std::vector<VerbsLink::RetiredRail> VerbsLink::take_retired() {
    std::lock_guard lock(mutex_);
    broken_ = false;
    return std::exchange(retired_, {});
}

size_t VerbsLink::rails() {
    std::lock_guard lock(mutex_);
    return rails_.size();
}

std::map<uint32_t, uint64_t> VerbsLink::take_byte_counts() {
    std::lock_guard lock(mutex_);
    return std::exchange(byte_counts_, {});
}

std::map<uint32_t, double> VerbsLink::take_busy_seconds() {
    std::lock_guard lock(mutex_);
    return std::exchange(busy_seconds_, {});
}

void VerbsLink::set_limits(uint64_t max_bytes, uint32_t max_chain) {
    std::lock_guard lock(mutex_);
    max_bytes_ = max_bytes;
    max_chain_ = max_chain;
}

void VerbsLink::drain_rail(uint32_t number) {
    std::lock_guard lock(mutex_);
    for (auto& rail : rails_)
        if (rail->number == number) rail->draining = true;
    notify();
}

void VerbsLink::fail_rail(uint32_t number) {
    std::lock_guard lock(mutex_);
    for (auto& rail : rails_)
        if (rail->number == number) fail(*rail);
}

std::vector<uint32_t> VerbsLink::list_stalled() {
    std::lock_guard lock(mutex_);
    std::vector<uint32_t> numbers;
    for (auto& rail : rails_)
        if (rail->stalled && !rail->failing) numbers.push_back(rail->number);
    return numbers;
}

Status VerbsLink::submit(const Request& request, std::vector<Extent> extents) {
    if (ended_) return Status::peer_lost;
    std::shared_ptr<Batch> batch;
    // An estimate is enough. Long extents are few, and are summed because runs of whole blocks differ widely in length.
    uint64_t nbytes = 0;
    if (extents.size() > kSliceExtents) nbytes = extents.size() * extents.front().length;
    else
        for (const Extent& e : extents) nbytes += e.length;
    Status status = prepare(request, extents, batch, std::clamp(nbytes / kMinSlices, kSliceBytes, slice_bytes_.load()));
    if (status != Status::ok) return status;
    status = batches_.add(std::move(batch), now());
    if (status != Status::ok) return status;
    Deferred::run([self = shared_from_this()] { self->send_queued(); });
    return Status::ok;
}

// Sends the queued control messages and slices, as far as the rails accept them. The poller sends the rest.
void VerbsLink::send_queued() {
    bool needs_poller = false;
    {
        std::lock_guard lock(mutex_);
        if (ended_) return;
        submit_slices();
        for (auto& rail : rails_) {
            if (!rail->control.flush()) fail(*rail);
            needs_poller |= rail->control.has_unsent();
            needs_poller |= !rail->posted.empty() && find_stall_time(*rail) < stall_check_at_;
        }
    }
    if (needs_poller || batches_.has_completions()) notify();
}

void VerbsLink::submit_slices() {
    Job job;
    while (!ended_) {
        Rail* rail = choose_rail();
        if (!rail || !batches_.take(job)) return;
        rail->bytes += job.slice_info().nbytes;
        rail->requests += requests_for(job);
        dispatch(*rail, std::move(job));
    }
}

// Returns the rail with spare capacity that would finish one more slice first, or null if all are full.
VerbsLink::Rail* VerbsLink::choose_rail() {
    double best = INFINITY, soonest = INFINITY;
    for (auto& rail : rails_)
        if (rail->seconds_per_byte > 0) best = std::min(best, rail->seconds_per_byte);
    if (best == INFINITY) best = 1;  // No measurements yet: choose the least loaded rail.
    Rail* found = nullptr;
    for (auto& rail : rails_) {
        if (rail->failing || rail->draining || rail->bytes >= max_bytes_ ||
            rail->requests + kSliceExtents + 2 > rail->queue.send_depth())
            continue;
        double seconds_per_byte = rail->seconds_per_byte > 0 ? std::min(rail->seconds_per_byte, kMaxSlowdown * best) : best;
        double finish_time = static_cast<double>(rail->bytes + kSliceBytes) * seconds_per_byte;
        if (finish_time < soonest) found = rail.get(), soonest = finish_time;
    }
    return found;
}

// Updates the rail's throughput estimate with `moved` newly completed bytes.
void VerbsLink::measure(Rail& rail, uint64_t moved) {
    rail.moved += moved;
    if (rail.moved < kMinSampleBytes) return;
    double time = now(), seconds_per_byte = (time - rail.measured_at) / static_cast<double>(rail.moved);
    rail.seconds_per_byte = rail.seconds_per_byte > 0 ? (3 * rail.seconds_per_byte + seconds_per_byte) / 4 : seconds_per_byte;
    auto nbytes = static_cast<uint64_t>(std::min<double>(kSliceSeconds / rail.seconds_per_byte, kMaxFastSliceBytes));
    slice_bytes_ = std::max(kSliceBytes, std::min(nbytes, max_bytes_ / 2));
    rail.measured_at = time;
    rail.moved = 0;
}

// Returns when a rail with posted slices will count as stalled, unless one completes before.
double VerbsLink::find_stall_time(const Rail& rail) const {
    if (rail.stalled || rail.failing) return INFINITY;
    return rail.busy_since + (rail.stall_seconds > 0 ? rail.stall_seconds : stall_seconds_);
}

void VerbsLink::check_stall(Rail& rail) {
    double stall_time = find_stall_time(rail);
    if (rail.posted.empty() || now() < stall_time) return;
    rail.stalled = true;
    broken_ = true;
    // Its replacement gets longer. If all routes are slow, each would otherwise be abandoned before its first completion.
    stall_seconds_ = 2 * (stall_time - rail.busy_since);
}

void VerbsLink::record_completion_gap(Rail& rail, double seconds) {
    rail.stalled = false;
    rail.stall_seconds = std::max({kMinStallSeconds, kStallMultiple * seconds, rail.stall_seconds / 2});
    stall_seconds_ = rail.stall_seconds;
}

void VerbsLink::dispatch(Rail& rail, Job job) {
    const Request& request = job.batch->request;
    if (job.batch->aborted || rail.failing) return requeue(rail, job);
    if (request.local_region >= rail.local.size()) return finish(rail, job, Status::not_registered);
    ScopeId id{request.window, request.epoch};
    if (rail.scopes.size() >= kMaxScopes && !rail.scopes.count(id)) {
        fail(rail);
        return requeue(rail, job);
    }
    Scope& scope = rail.scopes[id];
    if (scope.known) return post(rail, job, scope.ranges);
    if (!scope.requested_op) {  // Request only once, even if all waiting slices were aborted.
        scope.requested_op = job.batch->op;
        Command command{};
        command.op = scope.requested_op;
        command.magic_or_size = kMagic;
        command.kind = Kind::scope;
        command.count = kMaxExtendedKeys;
        command.window = request.window;
        command.epoch = request.epoch;
        command.region = request.remote_region;
        if (!rail.control.enqueue(command) || !rail.control.flush()) fail(rail);
    }
    scope.waiting.push_back(std::move(job));
}

void VerbsLink::post(Rail& rail, const Job& job, const std::vector<RemoteRange>& ranges) {
    const Batch& batch = *job.batch;
    uint64_t id = rail.next_id;
    auto pieces = rail.local[batch.request.local_region]->get();
    Route route{reinterpret_cast<uint64_t>(batch.local->base), pieces->keys, ranges, rail.queue.max_sges()};
    if (!chain_.fill(route, make_wr_id(id, false), job.extents(), job.slice_info().count))
        return finish(rail, job, Status::outside_window);
    Command command = job.command();
    uint32_t slot = static_cast<uint32_t>(rail.commands++ % rail.mailbox.slots);
    ibv_send_wr& last = chain_.add(IBV_WR_RDMA_WRITE_WITH_IMM, make_wr_id(id, true));
    last.wr.rdma.remote_addr = rail.mailbox.address + slot * uint64_t{kSlotBytes};
    last.wr.rdma.rkey = rail.mailbox.key;
    last.imm_data = htobe32(slot);
    command.flags = job.slice + rails_.size() >= command.slices ? kEnding : kContinued;
    // The target must also wake before its mailbox is full.
    bool is_solicited = command.flags == kEnding || slot % ((rail.mailbox.slots + 1) / 2) == 0;
    last.send_flags = IBV_SEND_SIGNALED | IBV_SEND_INLINE | (is_solicited ? IBV_SEND_SOLICITED : 0);
    chain_.attach(reinterpret_cast<uint64_t>(&command), sizeof command, 0);
    ++rail.next_id;
    if (rail.posted.empty()) rail.busy_since = rail.measured_at = now(), rail.moved = 0;
    rail.posted.push_back({job, id, std::move(pieces)});
    if (rail.queue.post(chain_.linked(), max_chain_)) fail(rail);
    else rail.accepted_wr_id = make_wr_id(id, true);
}

// Records a slice's result. None of its work requests may still be on a NIC.
void VerbsLink::finish(Rail& rail, const Job& job, Status status) {
    rail.bytes -= job.slice_info().nbytes;
    rail.requests -= requests_for(job);
    double time = now();
    batches_.acknowledge(job.batch->op, job.slice, status, time);
    batches_.unpin(job.batch, time);
}

void VerbsLink::requeue(Rail& rail, const Job& job) {
    rail.bytes -= job.slice_info().nbytes;
    rail.requests -= requests_for(job);
    batches_.requeue(job, true, now());
}

Status VerbsLink::note(const std::string& data) {
    if (data.size() > kMaxNoteBytes) return Status::out_of_range;
    if (ended_) return Status::peer_lost;
    std::unique_lock lock(mutex_);
    Command command{};
    command.magic_or_size = kMagic;
    command.kind = Kind::note;
    command.nbytes = data.size();
    if (rails_.empty() || !rails_.front()->control.enqueue(command, data.data())) return Status::busy;
    lock.unlock();
    Deferred::run([self = shared_from_this()] { self->send_queued(); });
    return Status::ok;
}

void VerbsLink::cancel(uint64_t batch) { abort_batch(batch, Status::cancelled); }

void VerbsLink::abort_batch(uint64_t batch, Status status) {
    uint64_t op = 0;
    if (!batches_.abort_batch(batch, status, now(), op)) return;
    if (op) {
        std::lock_guard lock(mutex_);
        for (auto& rail : rails_) {
            for (auto& [id, scope] : rail->scopes) {
                auto dropped = std::stable_partition(scope.waiting.begin(), scope.waiting.end(),
                                                     [&](const Job& job) { return job.batch->op != op; });
                std::for_each(dropped, scope.waiting.end(), [&](const Job& job) { requeue(*rail, job); });
                scope.waiting.erase(dropped, scope.waiting.end());
            }
            double deadline = now() + kAbortSeconds;
            for (Posted& posted : rail->posted)
                if (posted.job.batch->op == op)
                    posted.abort_deadline = deadline, rail->abort_deadline = std::min(rail->abort_deadline, deadline);
        }
    }
    notify();
}

bool VerbsLink::make_progress() {
    for (uint64_t batch : batches_.expired(now())) abort_batch(batch, Status::deadline);
    progress();
    return false;
}

bool VerbsLink::has_results() const { return batches_.has_completions() || broken_.load() || done_.load(); }

bool VerbsLink::expects_reply() const {
    uint64_t outstanding = batches_.outstanding_bytes();
    return outstanding && outstanding <= kMaxSpinBytes;
}

bool VerbsLink::spin() {
    return spinner_.spin([&] { return progress() || has_news(); }, kPollsPerYield);
}

bool VerbsLink::begin_wait(Waiter& waiter) {
    {
        std::lock_guard lock(mutex_);
        for (auto& rail : rails_) rail->queue.arm();
    }
    if (progress() || has_results()) return false;
    waiter.wake_at(batches_.next_deadline());
    std::lock_guard lock(mutex_);  // A retired rail's descriptors may be closed, and their numbers reused.
    stall_check_at_ = INFINITY;
    for (auto& rail : rails_) {
        // A rail that was busy a moment ago keeps its timer, so that posting its next slice need not wake the poller.
        double stall_time = find_stall_time(*rail);
        if (!rail->posted.empty() || stall_time > now()) stall_check_at_ = std::min(stall_check_at_, stall_time);
    }
    waiter.wake_at(stall_check_at_);
    for (auto& rail : rails_) {
        waiter.wake_at(rail->abort_deadline);
        waiter.watch(rail->queue.channel(), POLLIN);
        if (rail->failing) continue;  // Its socket is no longer read.
        waiter.watch(rail->sock.get(), static_cast<short>(POLLIN | (rail->control.has_unsent() ? POLLOUT : 0)));
    }
    return true;
}

void VerbsLink::end_wait(const Waiter& waiter) {
    std::lock_guard lock(mutex_);
    for (auto& rail : rails_) {
        if (done_ || !waiter.has_fired(rail->queue.channel())) continue;
        if (!rail->queue.clear_channel() && rail->queue.is_destroyed()) fail(*rail);
    }
}

// Processes control messages and completions, then posts more slices. Returns whether anything was received.
bool VerbsLink::progress() {
    std::lock_guard lock(mutex_);
    if (done_) return false;
    bool any = false;
    for (size_t i = 0; i < rails_.size();) {
        Rail& rail = *rails_[i];
        any = poll_control(rail) || any;
        any = poll_completions(rail) || any;
        check_stall(rail);
        if (double time = now(); time >= rail.abort_deadline) {
            rail.abort_deadline = INFINITY;
            for (const Posted& posted : rail.posted) rail.abort_deadline = std::min(rail.abort_deadline, posted.abort_deadline);
            if (time >= rail.abort_deadline) rail.abort_deadline = INFINITY, fail(rail);
        }
        if (rail.draining && !rail.requests) fail(rail);
        if (rail.lacks_marker && rail.completed_wr_id >= rail.accepted_wr_id) rail.flushed = true;
        if (rail.flushed || (rail.failing && rail.queue.is_destroyed())) retire(i);
        else ++i;
    }
    submit_slices();
    return any;
}

// Processes the target's messages on the control channel. Returns whether there was any activity.
bool VerbsLink::poll_control(Rail& rail) {
    if (rail.failing) return false;
    if (!rail.control.receive() || !rail.control.flush()) {
        fail(rail);
        return true;
    }
    Reply reply;
    std::string body;
    bool any = false;
    while (!rail.failing) {
        auto parsed = rail.control.parse(reply, body);
        if (parsed == ControlChannel::ParseResult::incomplete) break;
        any = true;
        if (parsed == ControlChannel::ParseResult::damaged) {
            context_->refused.add(Status::damaged);
            fail(rail);
        } else if (parsed == ControlChannel::ParseResult::malformed || reply.magic != kMagic || !is_status(reply.status) ||
                   !handle_reply(rail, reply, body)) {
            malformed_ = true;
            fail(rail);
        }
    }
    return any;
}

// Applies one control message. Returns false on a protocol violation.
bool VerbsLink::handle_reply(Rail& rail, const Reply& reply, const std::string& body) {
    ScopeId id{reply.op, reply.slice};
    auto found = rail.scopes.find(id);
    if (reply.kind == ReplyKind::closed) {
        if (found != rail.scopes.end() && found->second.known) rail.scopes.erase(found);
        if (static_cast<Status>(reply.status) != Status::cancelled) return true;
        Command release{kMagic, Kind::release};
        release.op = rail.commands;
        release.window = id.first;
        release.epoch = id.second;
        if (!rail.control.enqueue(release) || !rail.control.flush()) fail(rail);
        return true;
    }
    if (reply.kind == ReplyKind::landed && found != rail.scopes.end() && !found->second.known && body.empty()) {
        Scope scope = std::move(found->second);
        rail.scopes.erase(found);
        for (Job& job : scope.waiting) {
            if (job.batch->op == scope.requested_op) finish(rail, job, Status::ok);
            else dispatch(rail, std::move(job));  // This sends a new SCOPE request for the other batch.
        }
        return true;
    }
    bool fits = body.size() % sizeof(RemoteRange) == 0 && body.size() <= kMaxExtendedKeys * sizeof(RemoteRange);
    if (reply.kind != ReplyKind::scope || !fits || found == rail.scopes.end() || found->second.known) return false;
    Status status = static_cast<Status>(reply.status);
    auto waiting = std::exchange(found->second.waiting, {});
    if (status == Status::ok) {
        found->second.known = true;
        found->second.ranges.resize(body.size() / sizeof(RemoteRange));
        if (!body.empty()) memcpy(found->second.ranges.data(), body.data(), body.size());
        for (Job& job : waiting) dispatch(rail, std::move(job));
    } else {
        rail.scopes.erase(found);
        for (const Job& job : waiting) finish(rail, job, status);
    }
    return true;
}

bool VerbsLink::poll_completions(Rail& rail) {
    ibv_wc seen[kCompletions];
    bool any = false;
    uint64_t moved = 0;
    while (int count = rail.queue.poll_send(seen, kCompletions)) {
        if (count < 0) {
            fail(rail);
            return true;
        }
        any = true;
        for (int i = 0; i < count; ++i) {
            rail.completed_wr_id = seen[i].wr_id;
            if (seen[i].wr_id == kMarker) rail.flushed = true;
            else if (seen[i].status == IBV_WC_SUCCESS) {
                Job job = std::move(rail.posted.front().job);
                rail.posted.pop_front();
                moved += job.slice_info().nbytes;
                finish(rail, job, Status::ok);
            } else if (!rail.failing) {
                rail.failed_id = seen[i].wr_id / 2;
                rail.reason = seen[i].status;
                fail(rail);
            }
        }
    }
    if (moved) {
        byte_counts_[rail.number] += moved;
        double time = now();
        double gap = time - std::exchange(rail.busy_since, time);
        busy_seconds_[rail.number] += gap;
        record_completion_gap(rail, gap);
        measure(rail, moved);
    }
    return any;
}

// Starts flushing a rail. A marker is posted behind all other requests; its completion proves that the NIC is done.
void VerbsLink::fail(Rail& rail) {
    if (rail.failing) return;
    rail.failing = true;
    if (!rail.queue.fail()) return notify();  // The NIC may read the slices until the queue pair is destroyed.
    ibv_send_wr marker{};
    marker.wr_id = kMarker;
    marker.opcode = IBV_WR_RDMA_WRITE;
    marker.send_flags = IBV_SEND_SIGNALED;
    // In rdma-core 46 and older, bnxt_re rejects it, although the NIC may still read slices. The last of those then stands in.
    rail.lacks_marker = rail.queue.post(&marker) != 0;
    notify();
}

// Removes a flushed rail and requeues its slices for the other rails.
void VerbsLink::retire(size_t index) {
    auto rail = std::move(rails_[index]);
    rails_.erase(rails_.begin() + static_cast<ptrdiff_t>(index));
    for (auto posted = rail->posted.rbegin(); posted != rail->posted.rend(); ++posted) {
        Status status = posted->id == rail->failed_id ? classify_error(rail->reason) : Status::ok;
        if (status == Status::ok) requeue(*rail, posted->job);
        else finish(*rail, posted->job, status);
    }
    for (auto& [id, scope] : rail->scopes)
        for (const Job& job : scope.waiting) requeue(*rail, job);
    shutdown(rail->sock.get(), SHUT_RDWR);
    retired_.push_back({rail->number, rail->reason});
    broken_ = true;
}

void VerbsLink::end() {
    if (done_) return;  // The queue pairs may already be destroyed.
    {
        std::lock_guard lock(mutex_);
        ended_ = true;
        for (auto& rail : rails_) {
            Command bye{};
            bye.magic_or_size = kMagic;
            bye.kind = Kind::bye;
            if (!rail->failing && rail->control.enqueue(bye)) rail->control.flush();
            fail(*rail);
        }
    }
    for (double until = now() + kFlushSeconds; rails() && now() < until;) {
        progress();
        timespec delay = to_timespec(20e-6);
        if (rails()) nanosleep(&delay, nullptr);
    }
    {
        std::lock_guard lock(mutex_);
        while (!rails_.empty()) retire(0);  // The owner destroys the queue pairs that could not be flushed.
    }
    batches_.fail_all(malformed_ ? Status::malformed : Status::peer_lost, now());
    done_ = true;
    notify();
}

}  // namespace kvferry
#endif
