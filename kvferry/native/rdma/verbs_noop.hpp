// A verbs provider that moves no payload, for measuring the CPU cost of the RDMA path without a device.
//
// Every work request completes as it is posted. Only the command that ends a write reaches the target, through a ring
// in a file that both processes map. The peer is trusted: this provider is never used to serve.
#pragma once
#include <deque>
#include <mutex>

#include "common/system.hpp"
#include "rdma/verbs.hpp"

namespace kvferry {

class NoopPair {
public:
    // Both ends pass the same file as `ring`, and the same FIFO, opened for reading and writing. Only the target has a
    // `mailbox`. Throws std::system_error.
    NoopPair(int ring, int fifo, uint32_t send_depth, uint32_t max_sges, uint8_t* mailbox);
    ~NoopPair();

    ibv_qp* qp() { return &qp_; }
    // Stands for any memory region.
    ibv_mr* region() { return &region_; }
    // Returns the payload bytes of all writes posted so far.
    uint64_t posted_bytes();
    // Returns the number of memory windows that the process has allocated from this provider.
    static size_t count_windows();
    // Returns this provider's replacement for libibverbs, or null if `qp` belongs to a device.
    static const VerbsLibrary* find_library(const ibv_qp* qp);

private:
    struct Ring;

    int post_send(const ibv_send_wr* request);
    bool deliver(const ibv_send_wr& request);
    int poll(const ibv_cq* queue, int max_count, ibv_wc* out);
    void arm(const ibv_cq* queue, bool is_solicited_only);

    Fd fifo_, sent_event_;
    Ring* ring_;
    uint8_t* const mailbox_;
    const ibv_qp_cap caps_;
    ibv_context context_{};
    ibv_mr region_{};
    ibv_comp_channel channel_{};
    ibv_cq sent_{}, received_{};
    ibv_qp qp_{};

    std::mutex mutex_;
    std::deque<uint64_t> completed_;
    uint64_t posted_bytes_ = 0;
    uint32_t num_receives_ = 0;
    bool armed_ = false;
    bool failed_ = false;
};

}  // namespace kvferry
