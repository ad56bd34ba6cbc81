#include "common/target_link.hpp"

#include <algorithm>
#include <cstring>

#include "common/probes.hpp"

namespace kvferry {

namespace {

constexpr size_t kMaxOps = 4096;
constexpr uint64_t kMaxTrackedSlices = 4 * kMaxSlices;

bool same_batch(const Command& one, const Command& other) {
    return one.slices == other.slices && one.window == other.window && one.epoch == other.epoch &&
           memcmp(&one.tag, &other.tag, sizeof(Tag)) == 0;
}

}  // namespace

TargetLink::SliceState TargetLink::look_up(const Command& command, Status& status) {
    std::lock_guard lock(mutex_);
    if (!command.slices || command.slices > kMaxSlices || command.slice >= command.slices || !command.op)
        return SliceState::malformed;
    const Result& result = finished_[command.op % kHistorySize];
    // An op older than the recorded one was acknowledged long ago, or came over a rail whose thread is only now
    // processing it.
    if (result.op == command.op || (result.op > command.op && expect_duplicates_)) {
        status = result.op == command.op ? result.status : Status::ok;
        return SliceState::duplicate;
    }
    auto found = ops_.find(command.op);
    if (found == ops_.end()) {
        // Batches that the initiator aborted midway stay tracked until they are evicted here, oldest first.
        while (!ops_order_.empty() && (ops_.size() >= kMaxOps || num_tracked_slices_ + command.slices > kMaxTrackedSlices)) {
            retire(ops_order_.front(), Status::cancelled);
            ops_order_.pop_front();
        }
        if (ops_order_.size() >= 2 * kMaxOps) {
            auto gone = [&](uint64_t op) { return !ops_.count(op); };
            ops_order_.erase(std::remove_if(ops_order_.begin(), ops_order_.end(), gone), ops_order_.end());
        }
        ops_order_.push_back(command.op);
        num_tracked_slices_ += command.slices;
        found = ops_.emplace(command.op, Op{command, 0, 0, std::vector<bool>(command.slices)}).first;
    }
    Op& op = found->second;
    if (!same_batch(op.first, command)) return SliceState::malformed;
    if (op.seen[command.slice]) {  // The ACK was lost with a failed stream.
        status = Status::ok;
        return SliceState::duplicate;
    }
    return SliceState::fresh;
}

bool TargetLink::has_arrived(uint64_t op) {
    std::lock_guard lock(mutex_);
    const Result& result = finished_[op % kHistorySize];
    return op && result.op == op && result.status == Status::ok;
}

TargetLink::Finished TargetLink::finish(const Command& command, Status status) {
    std::lock_guard lock(mutex_);
    auto found = ops_.find(command.op);
    // While this payload was arriving, the batch may have been evicted and its op reused by a batch with fewer slices.
    if (found == ops_.end() || !same_batch(found->second.first, command)) return {true, false, 0};
    Op& op = found->second;
    if (status != Status::ok) {
        retire(command.op, status);
        return {true, false, 0};
    }
    if (!op.seen[command.slice]) {
        op.seen[command.slice] = true;
        ++op.num_received;
        op.nbytes += command.nbytes;
    }
    if (op.num_received < op.first.slices) return {false, false, 0};
    Finished finished{true, !ended_, op.nbytes};
    retire(command.op, Status::ok);
    return finished;
}

Event TargetLink::make_arrival_event(const Command& command, uint64_t nbytes) const {
    probes::record_arrival();
    Event arrived(EventKind::arrived);
    arrived.link = id;
    arrived.window = command.window;
    arrived.epoch = command.epoch;
    arrived.tag = command.tag;
    arrived.nbytes = nbytes;
    return arrived;
}

void TargetLink::retire(uint64_t op, Status status) {
    auto found = ops_.find(op);
    if (found == ops_.end()) return;
    num_tracked_slices_ -= found->second.first.slices;
    ops_.erase(found);
    Result& result = finished_[op % kHistorySize];
    if (result.op > op) return;
    result.status = status;
    result.op.store(op, std::memory_order_release);
}

void TargetLink::track_window(uint64_t window, uint32_t epoch) {
    std::lock_guard lock(mutex_);
    written_windows_[window] = epoch;
    if (written_windows_.size() < prune_at_) return;
    for (auto it = written_windows_.begin(); it != written_windows_.end();) {
        uint32_t current_epoch = 0;
        it = context->windows.is_live(it->first, current_epoch) && current_epoch == it->second ? std::next(it)
                                                                                               : written_windows_.erase(it);
    }
    prune_at_ = written_windows_.size() * 2 + 256;
}

bool TargetLink::note(std::string data) {
    Event event(EventKind::note);
    event.link = id;
    event.data = std::move(data);
    return context->events.push(std::move(event));
}

void TargetLink::end(Status status, std::string reason) {
    std::lock_guard lock(mutex_);
    if (ended_) return;
    ended_ = true;
    for (auto& [window, epoch] : written_windows_) {
        uint32_t current_epoch = 0;
        if (!context->windows.is_live(window, current_epoch) || current_epoch != epoch) continue;
        Event lost(EventKind::peer_lost);
        lost.link = id;
        lost.window = window;
        lost.epoch = epoch;
        lost.status = status;
        context->events.push(std::move(lost));
    }
    Event link_ended(EventKind::link_ended);
    link_ended.link = id;
    link_ended.status = status;
    link_ended.data = std::move(reason);
    context->events.push(std::move(link_ended));
    ops_.clear();
    ops_order_.clear();
    num_tracked_slices_ = 0;
}

bool TargetLink::ended() {
    std::lock_guard lock(mutex_);
    return ended_;
}

namespace {

Admission check_write(TargetLink& link, const Command& command, const Extent* extents, size_t count) {
    Admission admission;
    admission.region = RegionRef(link.context->regions, command.region);
    if (!admission.region || admission.region->on_device) {
        admission.status = Status::not_registered;
        return admission;
    }
    for (size_t i = 0; i < count; ++i)
        if (!admission.region->contains(extents[i].dst, extents[i].length)) {
            admission.status = Status::out_of_range;
            return admission;
        }
    admission.status =
        link.context->windows.admit(command.window, command.epoch, command.region, extents, count, admission.window);
    if (admission.status == Status::ok) link.track_window(command.window, command.epoch);
    return admission;
}

}  // namespace

Admission admit(TargetLink& link, const Command& command, const Extent* extents, size_t count) {
    link.context->windows.wait_if_expected(command.window);
    Admission admission = check_write(link, command, extents, count);
    if (admission.status != Status::ok) link.context->refused.add(admission.status);
    return admission;
}

}  // namespace kvferry
