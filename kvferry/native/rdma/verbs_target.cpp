#if KVFERRY_VERBS
#include "rdma/verbs_target.hpp"

#include <endian.h>

namespace kvferry {

namespace {

// Timeout for binds, invalidations and flushes, which are local to the NIC and do not depend on the peer.
constexpr double kLocalSeconds = 5;
// A local request that takes longer than this may be on a device that has been removed.
constexpr double kPromptSeconds = 5e-3;
constexpr double kFlushCheckSeconds = 0.01;
// The kernel removes a device from one process after another, and unpins their memory as it goes.
constexpr double kRemovalSeconds = 120;
// With region keys: how long an initiator may take to release a closed window, and how often an idle rail checks that.
constexpr double kReleaseSeconds = 2;
constexpr double kReleaseCheckSeconds = 0.05;
// How often a rail that waits for memory windows checks for them, and for how many grants it may wait.
constexpr double kDeferredCheckSeconds = 1e-3;
constexpr size_t kMaxDeferred = 4096;
constexpr int kTargetPollsPerYield = 16;
// After a slice of this size the rail sleeps. At line rate, spinning for the next would occupy a core per rail.
constexpr uint64_t kBulkBytes = 256 << 10;
constexpr int kTargetCompletions = 32;
// A rail that has given access to a grant also wakes this often, in case a device drops a solicited event.
constexpr double kMaxSleepSeconds = 0.25;
constexpr size_t kMaxEnding = 16 * kOpSlots;

// Posts work requests that execute on the local NIC and waits for them. Returns whether they succeeded.
bool post_and_wait(VerbsQueue& queue, Chain& chain) {
    chain.last().send_flags = IBV_SEND_SIGNALED;
    if (queue.post(chain.linked())) return false;
    ibv_wc seen;
    for (double start = now(), elapsed = 0; elapsed < kLocalSeconds; sched_yield()) {
        elapsed = now() - start;
        if (int count = queue.poll_send(&seen, 1)) return count == 1 && seen.status == IBV_WC_SUCCESS;
        if (elapsed > kPromptSeconds && queue.is_destroyed()) break;
    }
    return false;
}

// Executes `count` local work requests in chains that fit the send queue. fill(request, index) sets their arguments.
template <typename Fill>
bool execute_local(VerbsQueue& queue, ibv_wr_opcode opcode, size_t count, Fill fill) {
    for (size_t next = 0; next < count;) {
        size_t end = std::min<size_t>(count, next + queue.send_depth() / 2);
        Chain chain(end - next);
        for (; next < end; ++next) fill(chain.add(opcode, 0), next);
        if (!post_and_wait(queue, chain)) return false;
    }
    return true;
}

}  // namespace

uint32_t VerbsTarget::add(Fd sock, ibv_qp* qp, std::vector<ServedRegion> regions, uint8_t* mailbox, uint32_t slots,
                          KeyPolicy policy) {
    auto rail = std::make_shared<Rail>(link->context, std::move(sock), qp, std::move(regions), mailbox, slots, policy);
    while (rail->num_posted_receives < slots)
        if (!post_receive(*rail)) throw std::invalid_argument("ibv_post_recv failed while posting one receive per mailbox slot");
    rail->num_link_bindings = num_bindings_;
    if (!policy.region_keys) {
        rail->pool = WindowPool::get(link->context.get(), rail->queue.domain());
        rail->min_serial = rail->pool->get_min_serial();
        rail->pool->want(policy.min_spares, static_cast<size_t>(rail->pool.use_count()));
    }
    return start(std::move(rail));
}

bool VerbsTarget::post_receive(Rail& rail) {
    if (rail.queue.post_receive()) return false;
    ++rail.num_posted_receives;
    return true;
}

Next VerbsTarget::serve(Stream& stream, Waiter& waiter) {
    Rail& rail = static_cast<Rail&>(stream);
    if (std::exchange(rail.is_waiting, false)) rail.spinner.record_sleep();
    if (waiter.has_fired(rail.queue.channel()) && !rail.queue.clear_channel() && rail.queue.is_destroyed())
        rail.end(Status::peer_lost, "the RDMA device was removed");
    if (rail.done || link->ended()) return quiesce(rail, waiter);
    rail.notifier.flush_if_due();
    if (rail.policy.region_keys && fence_closed_windows(rail)) waiter.wake_at(now() + kReleaseCheckSeconds);
    serve_deferred(rail);
    if (progress(rail) || (rail.pool && rail.pool->adjust())) return Next::again;
    if (!rail.is_bulk && waiter.may_spin() && rail.spinner.spin([&] { return progress(rail); }, kTargetPollsPerYield)) return Next::again;
    rail.notifier.flush();
    arm(rail, waiter);
    if (progress(rail)) return Next::again;
    if (!rail.deferred.empty()) waiter.wake_at(now() + kDeferredCheckSeconds);
    waiter.watch(rail.queue.channel(), POLLIN);
    waiter.watch(rail.sock.get(), static_cast<short>(POLLIN | (rail.has_unsent() ? POLLOUT : 0)));
    rail.is_waiting = true;
    return Next::wait;
}

// A rail sleeps until a solicited event instead of taking an interrupt per slice. The last slices of a batch may all take
// other rails, so a rail that gets one wakes those, and they then wake for every slice until the batch is complete.
void VerbsTarget::arm(Rail& rail, Waiter& waiter) {
    bool is_ending = has_ending_batch();
    if (std::exchange(rail.has_seen_end, false) && is_ending) wake_others(rail);
    bool is_solicited_only = rail.has_flags && !is_ending;
    if (is_solicited_only && rail.has_grants()) waiter.wake_at(now() + kMaxSleepSeconds);
    rail.queue.arm(is_solicited_only);
}

bool VerbsTarget::has_ending_batch() {
    std::lock_guard lock(ending_mutex_);
    for (auto it = ending_.begin(); it != ending_.end();) {
        uint32_t epoch;
        it = link->is_done(it->first) || !link->context->windows.is_live(it->second, epoch) ? ending_.erase(it) : std::next(it);
    }
    return !ending_.empty();
}

void VerbsTarget::Rail::end(Status status, std::string reason) {
    if (done) return;
    done = true;
    this->status = status;
    this->reason = std::move(reason);
}

bool VerbsTarget::take_arrivals(Rail& rail) {
    ibv_wc seen[kTargetCompletions];
    bool any = false;
    // One pass over `slots` completions covers all that were pending on entry, and keeps a busy sender from starving
    // other work.
    for (uint32_t taken = 0; taken < rail.slots && !rail.done;) {
        int count = rail.queue.poll_recv(seen, kTargetCompletions);
        if (!count) break;
        any = true;
        if (count > 0) rail.num_posted_receives -= static_cast<uint32_t>(count), taken += static_cast<uint32_t>(count);
        for (int i = 0; i < count && !rail.done; ++i) {
            take_command(rail, seen[i]);
            if (!rail.done) post_receive(rail);  // Only now may the initiator reuse the slot.
        }
        if (count < 0) rail.end(Status::peer_lost, "ibv_poll_cq failed");
    }
    return any;
}

void VerbsTarget::take_command(Rail& rail, const ibv_wc& completion) {
    if (completion.status != IBV_WC_SUCCESS) return rail.end(Status::peer_lost, "an RDMA receive completed with an error");
    uint32_t slot = be32toh(completion.imm_data);
    if (completion.opcode != IBV_WC_RECV_RDMA_WITH_IMM || slot >= rail.slots)
        return rail.end(Status::malformed, "the initiator used an invalid RDMA opcode or mailbox slot");
    Command command;
    memcpy(&command, rail.mailbox + slot * size_t{kSlotBytes}, sizeof command);
    ++rail.num_commands;
    rail.is_bulk = command.nbytes >= kBulkBytes;
    rail.has_flags = command.flags != 0;
    record_arrival(rail, command);
}

// Records a slice. RC requests execute in order, so the payload is in memory by the time its command arrives.
void VerbsTarget::record_arrival(Rail& rail, const Command& command) {
    if (command.magic_or_size != kMagic || command.kind != Kind::write)
        return rail.end(Status::malformed, "the initiator wrote an invalid command to the mailbox");
    {
        std::lock_guard lock(rail.mutex);
        auto found = rail.held.find({command.window, command.epoch});
        if (found == rail.held.end() || !found->second.is_open()) return;  // The window has closed since.
    }
    Status status = Status::ok;
    auto state = link->look_up(command, status);
    if (state == TargetLink::SliceState::malformed)
        return rail.end(Status::malformed, "the initiator sent a slice that is inconsistent with its batch");
    if (state == TargetLink::SliceState::duplicate) return;  // Retransmitted on another rail.
    auto finished = link->finish(command, Status::ok);
    if (!finished.done && command.flags & kEnding) {
        std::lock_guard lock(ending_mutex_);
        if (ending_.size() < kMaxEnding) ending_[command.op] = command.window;
        rail.has_seen_end = true;
    }
    if (!finished.arrived) return;
    link->record_arrival(command, finished.nbytes);
    rail.notifier.arrived(finished.nbytes);
}

bool VerbsTarget::poll_control(Rail& rail) {
    if (rail.done) return true;
    if (!rail.control.receive() || !rail.flush()) {
        rail.end(Status::peer_lost, "the initiator closed its connection");
        return true;
    }
    Command command;
    std::string body;
    bool any = false;
    while (!rail.done) {
        auto parsed = rail.control.parse(command, body);
        if (parsed == ControlChannel::ParseResult::incomplete) break;
        any = true;
        if (parsed == ControlChannel::ParseResult::damaged) {
            link->context->refused.add(Status::damaged);
            rail.end(Status::peer_lost, "a control message was damaged in transit");
        } else if (parsed == ControlChannel::ParseResult::malformed || command.magic_or_size != kMagic)
            rail.end(Status::malformed, "the initiator sent an invalid frame header");
        else if (command.kind == Kind::bye) rail.end(Status::ok, "the initiator closed the link gracefully");
        else if (command.kind == Kind::scope) {
            if (!try_scope(rail, command)) rail.deferred.push_back(command);
            if (rail.deferred.size() > kMaxDeferred) rail.end(Status::malformed, "the initiator requested the rkeys of too many windows");
        } else if (command.kind == Kind::release && rail.policy.region_keys) handle_release(rail, command);
        else if (command.kind != Kind::note)
            rail.end(Status::malformed, "the initiator sent an unexpected frame type on the control channel");
        else {
            take_arrivals(rail);  // A note is ordered after all writes that completed before it.
            if (!link->note(std::move(body)))
                rail.end(Status::malformed, "the initiator exceeded the limit on queued control messages");
        }
    }
    return any;
}

void VerbsTarget::serve_deferred(Rail& rail) {
    auto is_served = [&](const Command& command) { return !rail.done && try_scope(rail, command); };
    rail.deferred.erase(std::remove_if(rail.deferred.begin(), rail.deferred.end(), is_served), rail.deferred.end());
}

// Answers a SCOPE command. Returns false instead if it would start a grant while too many memory windows are bound.
bool VerbsTarget::try_scope(Rail& rail, const Command& command) {
    link->context->windows.wait_if_expected(command.window);
    bool starts = rail.pool && link->context->windows.is_unused(command.window);
    if (starts && !rail.pool->admit(*num_bindings_ ? WindowPool::kMaxBoundForMore : WindowPool::kMaxBound)) return false;
    handle_scope(rail, command);
    if (starts) rail.pool->end_admission();
    return true;
}

void VerbsTarget::handle_scope(Rail& rail, const Command& command) {
    ScopeId id{command.window, command.epoch};
    std::lock_guard lock(rail.mutex);
    if (auto found = rail.held.find(id); found != rail.held.end() && found->second.is_open())
        return rail.end(Status::malformed, "the initiator requested the rkeys of a window twice");
    Binding held{RegionRef(link->context->regions, command.region), nullptr, {}};
    std::vector<RemoteRange> ranges;
    Status status = Status::not_registered;
    if (held.region)
        status = link->context->windows.hold(command.window, command.epoch, command.region, rail.shared_from_this(), held.window);
    ReplyKind kind = ReplyKind::scope;
    if (status == Status::ok) {
        link->track_window(command.window, command.epoch);
        status = bind(rail, std::max<size_t>(kMaxKeys, command.count), held, ranges);
        if (status == Status::not_registered || status == Status::out_of_range) link->context->windows.end_write(held.window);
        else {  // Even after a failed bind, since some rkeys may be valid.
            rail.held[id] = std::move(held);
            *num_bindings_ += rail.pool != nullptr;
        }
    } else if (status == Status::stale_window && link->has_arrived(command.op)) {
        kind = ReplyKind::landed;
        status = Status::ok;
    } else link->context->refused.add(status);
    if (rail.done) return;  // An error would fail the transfer. Without a reply, it moves to another rail.
    Reply reply{kMagic,        kind, static_cast<uint8_t>(status),       0, command.window,
                command.epoch, 0,    ranges.size() * sizeof(RemoteRange)};
    if (!rail.control.enqueue(reply, ranges.data()) || !rail.control.flush())
        rail.end(Status::peer_lost, "cannot send a reply to the initiator");
}

void VerbsTarget::handle_release(Rail& rail, const Command& command) {
    std::lock_guard lock(rail.mutex);
    auto found = rail.held.find({command.window, command.epoch});
    if (found == rail.held.end() || found->second.is_open())
        return rail.end(Status::malformed, "the initiator released a window that was not closed");
    found->second.last_command = command.op;
}

// Quiesces the released windows, and ends the rail if a release is overdue. Returns whether any window is still held.
bool VerbsTarget::fence_closed_windows(Rail& rail) {
    std::lock_guard lock(rail.mutex);
    for (auto it = rail.held.begin(); it != rail.held.end();) {
        if (rail.num_commands >= it->second.last_command) {
            rail.context->windows.end_write(it->second.window);
            it = rail.held.erase(it);
            continue;
        }
        if (!it->second.is_open() && now() > it->second.release_deadline)
            rail.end(Status::peer_lost, "the initiator did not release a closed window in time");
        ++it;
    }
    return !rail.held.empty();
}

// A transfer never waits for more than kMaxKeys allocations. The extra windows that it lacked are ready for the next one.
ByteRuns VerbsTarget::choose_ranges(Rail& rail, const Binding& held, size_t max_keys) {
    const ByteSet& bytes = held.window->bytes;
    const LocalKeys& pieces = held.pieces->keys;
    if (rail.control.has_unsent()) max_keys = kMaxKeys;  // Long replies could overflow the control channel.
    ByteRuns ranges = plan_key_ranges(bytes, std::min<size_t>(max_keys, rail.policy.max_keys), pieces);
    size_t num_available = rail.pool ? rail.pool->count_available() : 0;
    if (!rail.pool || ranges.size() <= std::max(kMaxKeys, num_available)) return ranges;
    rail.pool->want(std::min<size_t>(ranges.size(), rail.policy.max_keys), static_cast<size_t>(rail.pool.use_count()));
    return plan_key_ranges(bytes, num_available, pieces);
}

Status VerbsTarget::bind(Rail& rail, size_t max_keys, Binding& held, std::vector<RemoteRange>& ranges) {
    const Window& window = *held.window;
    if (window.region >= rail.regions.size()) return Status::not_registered;
    const ServedRegion& served = rail.regions[window.region];
    if (!served.device.empty()) {  // A dma-buf's rkey covers all of it, so narrower ranges would protect nothing.
        if (served.device.size() > std::min(max_keys, kMaxExtendedKeys)) return Status::out_of_range;
        ranges = served.device;
        return Status::ok;
    }
    if (!served.host) return Status::not_registered;
    held.pieces = served.host->get();
    ByteRuns runs = choose_ranges(rail, held, max_keys);
    if (runs.size() > std::min(max_keys, kMaxExtendedKeys)) return Status::out_of_range;
    if (rail.pool && (held.keys = rail.pool->take(runs.size(), rail.min_serial)).size() < runs.size()) {
        rail.end(Status::peer_lost, std::string("ibv_alloc_mw failed: ") + strerror(errno));
        return Status::peer_lost;
    }
    const LocalKeys& pieces = held.pieces->keys;
    std::vector<ibv_mr*> mrs;
    for (auto& [offset, length] : runs) {
        const RemoteRange* piece = find_range(pieces.data(), pieces.size(), offset);
        const HostMr& host = held.pieces->mrs[static_cast<size_t>(piece - pieces.data())];
        uint32_t key = rail.pool ? ibv_inc_rkey(held.keys[ranges.size()]->rkey) : host.rkey;
        ranges.push_back({offset, length, host.address + (offset - piece->offset), key, 0});
        mrs.push_back(host.mr);
    }
    auto fill = [&](ibv_send_wr& request, size_t i) {
        request.bind_mw.mw = held.keys[i];
        request.bind_mw.rkey = ranges[i].key;
        request.bind_mw.bind_info = {mrs[i], ranges[i].address, ranges[i].length, IBV_ACCESS_REMOTE_WRITE};
    };
    if (!execute_local(rail.queue, IBV_WR_BIND_MW, held.keys.size(), fill)) {
        rail.end(Status::peer_lost, "the RDMA device failed to bind a memory window");
        return Status::peer_lost;
    }
    for (size_t i = 0; i < held.keys.size(); ++i) held.keys[i]->rkey = ranges[i].key;
    return Status::ok;
}

// Invalidates the window's rkeys, or asks the initiator to release a region key. Thread-safe.
void VerbsTarget::Rail::revoke(uint64_t window, uint32_t epoch) {
    std::lock_guard lock(mutex);
    auto found = held.find({window, epoch});
    if (found == held.end()) return;
    auto status = static_cast<uint8_t>(policy.region_keys ? Status::cancelled : Status::ok);
    control.enqueue(Reply{kMagic, ReplyKind::closed, status, 0, window, epoch, 0, 0});
    control.flush();
    if (policy.region_keys) {
        found->second.release_deadline = now() + kReleaseSeconds;
        return;
    }
    auto fill = [&](ibv_send_wr& request, size_t i) { request.invalidate_rkey = found->second.keys[i]->rkey; };
    if (!execute_local(queue, IBV_WR_LOCAL_INV, found->second.keys.size(), fill)) {
        shutdown(sock.get(), SHUT_RDWR);  // The serving task flushes the rail, which also quiesces the window.
        return;
    }
    pool->give(found->second.keys);
    --*num_link_bindings;
    context->windows.end_write(found->second.window);
    held.erase(found);
}

// Takes the completions of a failed queue pair, and returns whether no remote write can execute any more.
bool VerbsTarget::poll_flush(Rail& rail) {
    bool is_destroyed = rail.queue.is_destroyed();  // Checked first, so that no completion can follow those below.
    ibv_wc seen[kTargetCompletions];
    while (rail.num_posted_receives) {
        int count = rail.queue.poll_recv(seen, kTargetCompletions);
        if (count <= 0) return is_destroyed;
        rail.num_posted_receives -= static_cast<uint32_t>(count);
        // The NIC has acknowledged these writes, so the initiator will not repeat them on another rail.
        for (int i = 0; i < count && rail.status != Status::malformed; ++i) take_command(rail, seen[i]);
    }
    return true;
}

// Fails the queue pair, and releases its windows once it has been flushed or destroyed. A hung device can take any time
// to be reset. Only a link that is being closed stops waiting, and the windows' blocks then stay in quarantine.
Next VerbsTarget::quiesce(Rail& rail, Waiter& waiter) {
    if (rail.flush_deadline == INFINITY) {
        rail.flush_deadline = now() + (rail.queue.fail() ? kLocalSeconds : kRemovalSeconds);
        for (double until = now() + kPromptSeconds; !poll_flush(rail) && now() < until;) sched_yield();
    }
    bool is_quiescent = poll_flush(rail);
    if (!is_quiescent && !(link->ended() && now() >= rail.flush_deadline)) {
        link->expect_duplicates();
        shutdown(rail.sock.get(), SHUT_RDWR);  // The initiator continues on its other rails.
        rail.notifier.flush();
        waiter.wake_at(now() + kFlushCheckSeconds);
        return Next::wait;
    }
    if (rail.has_seen_end) wake_others(rail);
    std::lock_guard lock(rail.mutex);
    for (auto& [id, held] : rail.held) {
        if (rail.pool) rail.pool->destroy(held.keys), --*num_bindings_;
        if (is_quiescent) link->context->windows.end_write(held.window);
    }
    rail.held.clear();
    rail.pool.reset();
    return Next::done;
}

}  // namespace kvferry
#endif
