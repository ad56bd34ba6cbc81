#include "common/batches.hpp"

#include <algorithm>
#include <cstring>

namespace kvferry {

Command Job::command() const {
    Command command{};
    command.magic_or_size = kMagic;
    command.kind = Kind::write;
    command.op = batch->op;
    command.slice = slice;
    command.slices = static_cast<uint32_t>(batch->slices.size());
    command.window = batch->request.window;
    command.epoch = batch->request.epoch;
    command.region = batch->request.remote_region;
    command.tag = batch->request.tag;
    command.count = slice_info().count;
    command.nbytes = slice_info().nbytes;
    return command;
}

void Batches::split(Batch& batch, uint64_t slice_bytes) {
    uint64_t piece_bytes = std::min(slice_bytes, kSliceBytes);
    uint64_t max_unsplit_bytes = kMaxUnsplitBytes / kSliceBytes * piece_bytes;
    bool has_oversized = false;
    for (const Extent& e : batch.extents) {
        batch.nbytes += e.length;
        has_oversized |= e.length > piece_bytes;
    }
    if (batch.nbytes <= max_unsplit_bytes) slice_bytes = max_unsplit_bytes;
    else if (has_oversized) {
        std::vector<Extent> pieces;
        for (const Extent& e : batch.extents)
            for (uint64_t done = 0; done < e.length; done += piece_bytes)
                pieces.push_back({e.src + done, e.dst + done, std::min(piece_bytes, e.length - done)});
        batch.extents = std::move(pieces);
    }
    Slice slice{0, 0, 0};
    for (const Extent& e : batch.extents) {
        if (slice.count == kSliceExtents || slice.nbytes + e.length > slice_bytes) {
            batch.slices.push_back(slice);
            slice = {slice.first + slice.count, 0, 0};
        }
        ++slice.count;
        slice.nbytes += e.length;
    }
    if (slice.count) batch.slices.push_back(slice);
}

namespace {

// Returns whether any granule of 2^shift bytes is written twice. This handles pages scattered over a large pool: a hash
// set at most half full visits each page once, whereas sorting 1,000 pages takes 50 us.
bool has_duplicate_granule(const std::vector<Extent>& extents, unsigned shift, uint64_t granules) {
    thread_local std::vector<uint64_t> seen;
    unsigned bits = 1;
    while (uint64_t{1} << bits < 2 * granules) ++bits;
    uint64_t mask = (uint64_t{1} << bits) - 1;
    seen.assign(mask + 1, 0);
    for (const Extent& e : extents)
        for (uint64_t g = e.dst >> shift, end = (e.dst + e.length) >> shift; g < end; ++g) {
            uint64_t at =
                (g * 0x9e3779b97f4a7c15) >> (64 - bits);  // Fibonacci hashing: Knuth, The Art of Computer Programming 3, 6.4
            for (; seen[at]; at = (at + 1) & mask)
                if (seen[at] == g + 1) return true;
            seen[at] = g + 1;
        }
    return false;
}

}  // namespace

bool Batches::overlap(const std::vector<Extent>& extents) {
    uint64_t all = 0, low = ~uint64_t{0}, high = 0, last = 0, nbytes = 0;
    bool ascending = true;
    for (const Extent& e : extents) {
        ascending = ascending && e.dst >= last;
        last = e.dst + e.length;
        all |= e.dst | e.length;
        nbytes += e.length;
        low = std::min(low, e.dst);
        high = std::max(high, last);
    }
    if (ascending) return false;
    unsigned shift = static_cast<unsigned>(__builtin_ctzll(all));
    uint64_t granules = (high >> shift) - (low >> shift);
    if (granules <= std::max<uint64_t>(1 << 16, 64 * extents.size())) {  // Dense case: one bit per granule.
        thread_local std::vector<uint64_t> bits;
        bits.assign(granules / 64 + 1, 0);
        for (const Extent& e : extents) {
            uint64_t first = (e.dst >> shift) - (low >> shift);
            for (uint64_t g = first; g < first + (e.length >> shift); ++g) {
                uint64_t bit = uint64_t{1} << (g % 64);
                if (bits[g / 64] & bit) return true;
                bits[g / 64] |= bit;
            }
        }
        return false;
    }
    if (nbytes >> shift <= 4 * extents.size()) return has_duplicate_granule(extents, shift, nbytes >> shift);
    std::vector<std::pair<uint64_t, uint64_t>> sorted;
    sorted.reserve(extents.size());
    for (const Extent& e : extents) sorted.emplace_back(e.dst, e.dst + e.length);
    std::sort(sorted.begin(), sorted.end());
    for (size_t i = 1; i < sorted.size(); ++i)
        if (sorted[i].first < sorted[i - 1].second) return true;
    return false;
}

bool Batches::are_copies_disjoint(const std::vector<Extent>& first, const uint64_t* steps, size_t count) {
    constexpr uint64_t kLimit = uint64_t{1} << 62;  // Nothing below can overflow.
    uint64_t low = kLimit, high = 0;
    for (const Extent& e : first) {
        if (e.dst >= kLimit || e.length >= kLimit) return false;
        low = std::min(low, e.dst);
        high = std::max(high, e.dst + e.length);
    }
    for (size_t k = 1; k < count; ++k)
        if (steps[k] >= kLimit || steps[k] < steps[k - 1] || steps[k] - steps[k - 1] < high - low) return false;
    return !overlap(first);
}

Status Batches::add(std::shared_ptr<Batch> batch, double now) {
    std::lock_guard lock(mutex_);
    if (lost_) return Status::peer_lost;
    if (!by_id_.empty() && (by_id_.size() >= kMaxBatches || extents_ + batch->extents.size() > kMaxExtents)) return Status::busy;
    if (by_id_.count(batch->request.id)) return Status::malformed;
    batch->started = now;
    // Frames share a window and differ in their tags. Interleaved, they would all complete at once and leave the link idle.
    bool is_bulk = batch->slices.size() > 1 || batch->nbytes > kSliceBytes;
    if (const Request& request = batch->request; is_bulk) {
        double latest = -INFINITY;
        for (auto& other : queues_[static_cast<size_t>(request.traffic)])
            if (other->request.window == request.window && memcmp(&other->request.tag, &request.tag, sizeof(Tag)) &&
                other->started > latest)
                latest = other->started, batch->previous = other;
    }
    if (by_id_.empty()) busy_since_ = now;
    by_id_[batch->request.id] = batch;
    extents_ += batch->extents.size();
    bytes_ += batch->nbytes;
    unacked_bytes_ += batch->nbytes;
    live_.store(by_id_.size(), std::memory_order_release);
    earliest_ = std::min(earliest_.load(), batch->request.deadline);
    if (batch->request.deadline <= now) complete(batch, Status::deadline, now);
    else if (batch->slices.empty()) complete(batch, Status::ok, now);
    else enqueue(batch, false);
    return Status::ok;
}

void Batches::enqueue(const std::shared_ptr<Batch>& batch, bool front) {
    if (batch->queued) return;
    batch->queued = true;
    queued_.fetch_add(1, std::memory_order_seq_cst);
    auto& queue = queues_[static_cast<size_t>(batch->request.traffic)];
    if (front) queue.push_front(batch);
    else queue.push_back(batch);
}

bool Batches::assign_op(Batch& batch) {
    for (uint32_t tries = 0; tries < slots_.size(); ++tries, ++next_op_)
        if (!slots_[next_op_ % slots_.size()]) {
            batch.op = next_op_++;
            slots_[batch.op % slots_.size()] = true;
            return true;
        }
    return false;
}

bool Batches::take(Job& job) {
    std::lock_guard lock(mutex_);
    ++taken_;
    int first = taken_ % kLowestClassPeriod == 0 ? kNumClasses - 1 : taken_ % kLowerClassPeriod == 0 ? 1 : 0;
    for (int rank = 0; rank < kNumClasses; ++rank) {  // Try `first`, then the lower classes, then the higher ones.
        int traffic = first + rank < kNumClasses ? first + rank : kNumClasses - 1 - rank;
        auto& queue = queues_[static_cast<size_t>(traffic)];
        for (size_t remaining = queue.size(); remaining; --remaining) {
            auto batch = std::move(queue.front());
            queue.pop_front();
            batch->queued = false;
            queued_.fetch_sub(1, std::memory_order_seq_cst);
            if (!batch->has_slices()) continue;
            if (!batch->op) {
                auto previous = batch->previous.lock();
                if ((previous && previous->has_slices()) || !assign_op(*batch)) {
                    enqueue(batch, false);
                    continue;
                }
                by_op_[batch->op] = batch;
            }
            if (batch->retries.empty()) job.slice = batch->next++;
            else {
                job.slice = batch->retries.back();
                batch->retries.pop_back();
            }
            update_in_flight(*batch, job.slice, 1);
            if (pins_on_take_) ++batch->num_pins;
            if (batch->has_slices()) enqueue(batch, false);
            job.batch = std::move(batch);
            return true;
        }
    }
    return false;
}

void Batches::update_in_flight(Batch& batch, uint32_t slice, int change) {
    batch.slices[slice].in_flight = change > 0;
    batch.in_flight += static_cast<uint32_t>(change);
    in_flight_slices_ += static_cast<uint64_t>(change);
    in_flight_bytes_ += static_cast<uint64_t>(change) * batch.slices[slice].nbytes;
}

void Batches::requeue(const Job& job, bool pinned, double now) {
    std::lock_guard lock(mutex_);
    Batch& batch = *job.batch;
    update_in_flight(batch, job.slice, -1);
    if (pinned) --batch.num_pins;
    if (!batch.aborted && batch.status == Status::ok) {
        batch.retries.push_back(job.slice);
        enqueue(job.batch, true);
    }
    complete_if_done(job.batch, now);
}

void Batches::unpin(const std::shared_ptr<Batch>& batch, double now) {
    std::lock_guard lock(mutex_);
    --batch->num_pins;
    complete_if_done(batch, now);
}

bool Batches::acknowledge(uint64_t op, uint32_t slice, Status status, double now) {
    std::lock_guard lock(mutex_);
    auto found = by_op_.find(op);
    if (found == by_op_.end()) return false;
    auto batch = found->second;
    if (slice >= batch->slices.size() || !batch->slices[slice].in_flight) return false;
    update_in_flight(*batch, slice, -1);
    ++batch->num_acked;
    if (!batch->complete) {
        batch->acked_bytes += batch->slices[slice].nbytes;
        unacked_bytes_ -= batch->slices[slice].nbytes;
    }
    if (status != Status::ok && batch->status == Status::ok) batch->status = status;
    complete_if_done(batch, now);
    return true;
}

// Completes the batch if it has finished, and frees its op slot once no reply can refer to it.
void Batches::complete_if_done(const std::shared_ptr<Batch>& batch, double now) {
    if (!batch->complete) {
        if (batch->aborted) {
            if (!batch->num_pins) complete(batch, batch->status, now);
        } else if (batch->status != Status::ok) {
            if (!batch->in_flight && !batch->num_pins) complete(batch, batch->status, now);
        } else if (batch->num_acked == batch->slices.size() && !batch->num_pins) {
            complete(batch, Status::ok, now);
        }
    }
    if (batch->complete && !batch->in_flight && !batch->num_pins && batch->op) {
        if (by_op_.erase(batch->op)) slots_[batch->op % slots_.size()] = false;
    }
}

void Batches::complete(const std::shared_ptr<Batch>& batch, Status status, double now) {
    batch->complete = true;
    batch->aborted = true;  // Prevents a requeued slice from being retried.
    batch->status = status;
    batch->local.reset();
    if (by_id_.erase(batch->request.id) && by_id_.empty()) busy_seconds_ += now - busy_since_;
    extents_ -= batch->extents.size();
    bytes_ -= batch->nbytes;
    unacked_bytes_ -= batch->nbytes - batch->acked_bytes;
    completions_.push_back(
        {batch->request.id, status, status == Status::ok ? batch->nbytes : 0, std::max(0.0, now - batch->started)});
    ready_.store(completions_.size(), std::memory_order_release);
    live_.store(by_id_.size(), std::memory_order_release);
}

bool Batches::abort_batch(uint64_t id, Status status, double now, uint64_t& op) {
    std::lock_guard lock(mutex_);
    auto found = by_id_.find(id);
    if (found == by_id_.end() || found->second->aborted) return false;
    auto batch = found->second;
    batch->aborted = true;
    batch->status = status;
    op = batch->op;
    complete_if_done(batch, now);
    return true;
}

std::vector<uint64_t> Batches::expired(double now) {
    std::vector<uint64_t> ids;
    if (now < earliest_) return ids;
    std::lock_guard lock(mutex_);
    earliest_ = INFINITY;
    for (auto& [id, batch] : by_id_) {
        if (batch->aborted) continue;
        if (batch->request.deadline <= now) ids.push_back(id);
        else earliest_ = std::min(earliest_.load(), batch->request.deadline);
    }
    return ids;
}

double Batches::busy_seconds(double now) {
    std::lock_guard lock(mutex_);
    return busy_seconds_ + (by_id_.empty() ? 0 : now - busy_since_);
}

double Batches::next_deadline() { return has_batches() ? earliest_.load() : INFINITY; }

void Batches::fail_all(Status status, double now) {
    std::lock_guard lock(mutex_);
    lost_ = true;
    for (auto& queue : queues_) queue.clear();
    queued_ = 0;
    auto left = std::move(by_id_);
    by_id_.clear();
    for (auto& [id, batch] : left) complete(batch, batch->aborted ? batch->status : status, now);
    by_op_.clear();
    in_flight_bytes_ = in_flight_slices_ = 0;
    slots_.fill(false);
}

void Batches::completions(std::vector<Completion>& out) {
    if (!has_completions()) return;
    std::lock_guard lock(mutex_);
    out.insert(out.end(), completions_.begin(), completions_.end());
    completions_.clear();
    ready_.store(0, std::memory_order_release);
}

}  // namespace kvferry
