// Posts chains of work requests to a reliable-connected (RC) queue pair that Python has set up with pyverbs.
#pragma once
#include <infiniband/verbs.h>

#include <cstdint>
#include <vector>

#include "common/frames.hpp"

namespace kvferry {

// A range of peer memory covered by one rkey. `offset` is relative to the region; `address` and `key` go into work
// requests.
struct RemoteRange {
    uint64_t offset;
    uint64_t length;
    uint64_t address;
    uint32_t key;
    uint32_t zero;

    bool contains(uint64_t start, uint64_t nbytes) const {
        uint64_t within = start - offset;
        return within < length && nbytes <= length - within;
    }
};

// Returns the last of `count` sorted ranges that starts at or before `offset`, or else the first. The search is
// branchless because page order is unpredictable: over 256 ranges it takes 10 ns, against 50 ns for std::upper_bound.
inline const RemoteRange* find_range(const RemoteRange* found, size_t count, uint64_t offset) {
    for (size_t left = count; left > 1; left -= left / 2) {
        const RemoteRange* middle = found + left / 2;
        found = middle->offset <= offset ? middle : found;
    }
    return found;
}

// The lkeys of a local region, in ascending order, with addresses relative to the region's base. Host memory has a range for
// each MR. Device memory has the base 0, and a range for each piece that is contiguous in one dma-buf.
using LocalKeys = std::vector<RemoteRange>;

inline LocalKeys make_host_keys(uint32_t key) { return {{0, UINT64_MAX, 0, key, 0}}; }

// How the target of a rail provides rkeys.
struct KeyPolicy {
    bool region_keys;     // Use each region's own rkey instead of memory windows.
    uint32_t min_spares;  // Memory windows to keep allocated ahead of use.
    uint32_t max_keys;    // Memory windows per grant, if more than kMaxKeys.
};

// Posts a chain. Returns 0, or the errno of the first rejected request, in which case no later request was posted.
inline int post_chain(ibv_qp* qp, ibv_send_wr* chain) {
    ibv_send_wr* bad = nullptr;
    return qp->context->ops.post_send(qp, chain, &bad);
}

// The verbs that are not inline functions.
struct VerbsLibrary {
    decltype(&ibv_query_qp) query_qp;
    decltype(&ibv_modify_qp) modify_qp;
    decltype(&ibv_get_cq_event) get_cq_event;
    decltype(&ibv_ack_cq_events) ack_cq_events;
};

// Moves an initialized queue pair to the ready-to-send state. On RoCE this waits until the kernel has resolved the
// peer's MAC address, which fails after about a second on an unreachable port. Throws std::system_error.
void connect_pair(ibv_qp* qp, ibv_qp_attr attributes);

class VerbsQueue {
public:
    // Borrows a connected queue pair for exclusive use until fail() has flushed it. Throws std::system_error.
    explicit VerbsQueue(ibv_qp* qp);
    VerbsQueue(const VerbsQueue&) = delete;

    uint32_t send_depth() const { return caps_.max_send_wr; }
    uint32_t receive_depth() const { return caps_.max_recv_wr; }
    uint32_t max_sges() const { return caps_.max_send_sge; }
    uint32_t inline_bytes() const { return caps_.max_inline_data; }
    ibv_pd* domain() const { return qp_->pd; }
    // Returns the completion channel's descriptor, which becomes readable on the first completion after arm().
    int channel() const { return qp_->send_cq->channel->fd; }

    int post(ibv_send_wr* chain) { return post_chain(qp_, chain); }
    // Posts a chain with one doorbell per `max_length` requests, or with a single one if that is 0.
    int post(ibv_send_wr* chain, uint32_t max_length) {
        if (!max_length) return post(chain);
        int error = 0;
        while (chain && !error) {
            ibv_send_wr* last = chain;
            for (uint32_t length = 1; length < max_length && last->next; ++length) last = last->next;
            ibv_send_wr* rest = last->next;
            last->next = nullptr;
            error = post(chain);
            chain = last->next = rest;
        }
        return error;
    }
    // Posts one empty receive, to be consumed by a WRITE_WITH_IMM.
    int post_receive() {
        ibv_recv_wr wr{}, *bad = nullptr;
        return qp_->context->ops.post_recv(qp_, &wr, &bad);
    }
    int poll_send(ibv_wc* out, int max_count) { return ibv_poll_cq(qp_->send_cq, max_count, out); }
    int poll_recv(ibv_wc* out, int max_count) { return ibv_poll_cq(qp_->recv_cq, max_count, out); }
    // Writes `page` to the peer's `address` on an otherwise idle queue pair and returns the completion status. Throws
    // std::system_error on timeout.
    ibv_wc_status probe(double seconds, ibv_sge page, uint64_t address, uint32_t key);
    // With `is_solicited_only`, a receive counts only if it failed or its sender set IBV_SEND_SOLICITED.
    void arm(bool is_solicited_only = false);
    // Consumes the channel's events, and returns whether there were any.
    bool clear_channel();
    // Moves the queue pair to the error state. Once the flush completions are polled, no peer request can execute any
    // more. Returns false if the kernel refuses, as it does while it removes the device. The queue pair may then keep
    // working until is_destroyed().
    bool fail();
    // Returns whether the kernel has destroyed the queue pair along with its device, which produces no completions.
    // It destroys objects from the newest to the oldest, and a destroyed completion channel polls as an error. The
    // channel is older than its queue pair.
    bool is_destroyed() const;

private:
    ibv_qp* qp_;
    ibv_qp_cap caps_{};
};

// Addressing for a slice: the local region's base address and lkeys, and the peer's ranges in ascending order.
struct Route {
    uint64_t base;
    const LocalKeys& local;
    const std::vector<RemoteRange>& ranges;
    uint32_t max_sges;
};

// A reusable buffer for a chain of up to `max_count` work requests. An ibv_send_wr spans two cache lines, and only
// memory-window binds need the second. Unused fields are never written, so other requests touch one line.
class Chain {
public:
    explicit Chain(size_t max_count) : requests_(max_count), elements_(max_count) {}

    // Replaces the chain with requests for `extents`, all with wr_id `id`. Returns false if an extent is not
    // within one local and one remote range.
    bool fill(const Route& route, uint64_t id, const Extent* extents, uint32_t count);
    size_t size() const { return size_; }
    ibv_send_wr& add(ibv_wr_opcode opcode, uint64_t id) {
        ibv_send_wr& next = requests_[size_++];
        next.wr_id = id;
        next.next = &next + 1;
        next.sg_list = &elements_[used_];
        next.num_sge = 0;
        next.opcode = opcode;
        next.send_flags = 0;
        return next;
    }
    // Appends a scatter/gather element to the last request.
    void attach(uint64_t local, uint32_t length, uint32_t key) {
        elements_[used_++] = {local, length, key};
        ++last().num_sge;
    }
    ibv_send_wr& last() { return requests_[size_ - 1]; }
    // Terminates the list and returns its head, which is valid until the chain is modified.
    ibv_send_wr* linked() {
        last().next = nullptr;
        return requests_.data();
    }

private:
    std::vector<ibv_send_wr> requests_;
    std::vector<ibv_sge> elements_;
    size_t size_ = 0;
    size_t used_ = 0;
};

}  // namespace kvferry
