#if KVFERRY_VERBS
#include "rdma/verbs_noop.hpp"

#include <endian.h>
#include <sys/mman.h>

#include <algorithm>
#include <atomic>
#include <cstring>
#include <utility>

namespace kvferry {

struct NoopPair::Ring {
    static constexpr uint64_t kEntries = 1 << 14;
    struct Entry {
        uint32_t immediate;
        Command command;
    };

    alignas(64) std::atomic<uint64_t> written;
    alignas(64) std::atomic<uint64_t> read;
    enum Armed { no, for_solicited, for_any };
    alignas(64) std::atomic<Armed> armed;
    Entry entries[kEntries];
};

namespace {

NoopPair& get_pair(ibv_qp* qp) { return *static_cast<NoopPair*>(qp->qp_context); }
NoopPair& get_pair(ibv_cq* queue) { return *static_cast<NoopPair*>(queue->cq_context); }

std::atomic<size_t> num_windows{0};

// The protection domain of all queue pairs.
struct Domain {
    Domain() {
        pd.context = &context;
        context.ops.alloc_mw = [](ibv_pd* owner, ibv_mw_type type) {
            ++num_windows;
            return new ibv_mw{owner->context, owner, 0, 0, type};
        };
        context.ops.dealloc_mw = [](ibv_mw* window) {
            --num_windows;
            delete window;
            return 0;
        };
    }

    ibv_context context{};
    ibv_pd pd{};
} domain;

}  // namespace

NoopPair::NoopPair(int ring, int fifo, uint32_t send_depth, uint32_t max_sges, uint8_t* mailbox)
    : fifo_(Fd::copy_of(fifo)),
      sent_event_(make_event()),
      mailbox_(mailbox),
      caps_{send_depth, send_depth, max_sges, 1, sizeof(Command)} {
    if (ftruncate(ring, sizeof(Ring))) throw_errno("ftruncate");
    void* mapped = mmap(nullptr, sizeof(Ring), PROT_READ | PROT_WRITE, MAP_SHARED, ring, 0);
    if (mapped == MAP_FAILED) throw_errno("mmap");
    ring_ = static_cast<Ring*>(mapped);
    if (!mailbox) memset(ring_->entries, 0, sizeof ring_->entries);  // Page faults are not part of the measurement.

    context_.ops.post_send = [](ibv_qp* qp, ibv_send_wr* chain, ibv_send_wr**) { return get_pair(qp).post_send(chain); };
    context_.ops.post_recv = [](ibv_qp* qp, ibv_recv_wr*, ibv_recv_wr**) {
        std::lock_guard lock(get_pair(qp).mutex_);
        ++get_pair(qp).num_receives_;
        return 0;
    };
    context_.ops.poll_cq = [](ibv_cq* queue, int count, ibv_wc* out) { return get_pair(queue).poll(queue, count, out); };
    context_.ops.req_notify_cq = [](ibv_cq* queue, int is_solicited_only) {
        get_pair(queue).arm(queue, is_solicited_only);
        return 0;
    };
    qp_.context = &context_;
    channel_.fd = mailbox ? fifo_.get() : sent_event_.get();
    for (ibv_cq* queue : {&sent_, &received_}) {
        queue->context = &context_;
        queue->channel = &channel_;
        queue->cq_context = this;
    }
    qp_.qp_context = this;
    qp_.pd = &domain.pd;
    qp_.send_cq = &sent_;
    qp_.recv_cq = &received_;
}

NoopPair::~NoopPair() { munmap(ring_, sizeof(Ring)); }

const VerbsLibrary* NoopPair::find_library(const ibv_qp* qp) {
    static const VerbsLibrary library{
        [](ibv_qp* qp, ibv_qp_attr*, int, ibv_qp_init_attr* out) {
            out->cap = get_pair(qp).caps_;
            return 0;
        },
        [](ibv_qp* qp, ibv_qp_attr*, int) {  // The core's only transition is to the error state.
            std::lock_guard lock(get_pair(qp).mutex_);
            get_pair(qp).failed_ = true;
            return 0;
        },
        [](ibv_comp_channel* channel, ibv_cq** queue, void**) {
            uint64_t event;
            *queue = nullptr;
            return read(channel->fd, &event, sizeof event) > 0 ? 0 : -1;
        },
        [](ibv_cq*, unsigned) {},
    };
    return qp->context->device ? nullptr : &library;
}

size_t NoopPair::count_windows() { return num_windows; }

uint64_t NoopPair::posted_bytes() {
    std::lock_guard lock(mutex_);
    return posted_bytes_;
}

int NoopPair::post_send(const ibv_send_wr* request) {
    std::lock_guard lock(mutex_);
    uint64_t nbytes = 0;
    for (; request; request = request->next) {
        if (request->opcode == IBV_WR_RDMA_WRITE)
            for (int i = 0; i < request->num_sge; ++i) nbytes += request->sg_list[i].length;
        else if (request->opcode == IBV_WR_RDMA_WRITE_WITH_IMM && !deliver(*request)) return ENOMEM;
        if (request->send_flags & IBV_SEND_SIGNALED) completed_.push_back(request->wr_id);
    }
    posted_bytes_ += nbytes;
    if (!completed_.empty() && std::exchange(armed_, false)) signal_event(sent_event_.get());
    return 0;
}

bool NoopPair::deliver(const ibv_send_wr& request) {
    uint64_t written = ring_->written;
    if (written - ring_->read == Ring::kEntries) return false;
    ring_->entries[written % Ring::kEntries] = {request.imm_data, *reinterpret_cast<const Command*>(request.sg_list->addr)};
    ring_->written = written + 1;
    auto needed = request.send_flags & IBV_SEND_SOLICITED ? Ring::for_solicited : Ring::for_any;
    if (ring_->armed >= needed && ring_->armed.exchange(Ring::no)) signal_event(fifo_.get());
    return true;
}

int NoopPair::poll(const ibv_cq* queue, int max_count, ibv_wc* out) {
    std::lock_guard lock(mutex_);
    int count = 0;
    if (queue == &sent_) {
        for (; count < max_count && !completed_.empty(); completed_.pop_front()) out[count++] = {completed_.front()};
        return count;
    }
    for (; count < max_count && num_receives_ && (failed_ || ring_->read != ring_->written); --num_receives_) {
        ibv_wc& completion = out[count++] = {0, failed_ ? IBV_WC_WR_FLUSH_ERR : IBV_WC_SUCCESS, IBV_WC_RECV_RDMA_WITH_IMM};
        if (failed_) continue;
        const Ring::Entry& entry = ring_->entries[ring_->read % Ring::kEntries];
        memcpy(mailbox_ + be32toh(entry.immediate) * size_t{kSlotBytes}, &entry.command, sizeof(Command));
        completion.imm_data = entry.immediate;
        ++ring_->read;
    }
    return count;
}

// As on a device, a request for solicited events does not replace a pending one for all.
void NoopPair::arm(const ibv_cq* queue, bool is_solicited_only) {
    std::lock_guard lock(mutex_);
    if (queue == &sent_) armed_ = !mailbox_;
    else if (mailbox_) ring_->armed = std::max(ring_->armed.load(), is_solicited_only ? Ring::for_solicited : Ring::for_any);
}

}  // namespace kvferry
#endif
