#if KVFERRY_VERBS
#include "rdma/verbs.hpp"

#include <dlfcn.h>
#include <fcntl.h>
#include <poll.h>

#include <algorithm>
#include <stdexcept>

#include "common/system.hpp"
#include "rdma/verbs_noop.hpp"

namespace kvferry {

namespace {

// The non-inline verbs, resolved from the libibverbs that pyverbs has loaded. The core does not link against the
// library, so it also loads on hosts without it.
struct Library : VerbsLibrary {
    Library() {
        void* library = dlopen("libibverbs.so.1", RTLD_NOW | RTLD_NOLOAD);
        if (!library) throw std::runtime_error("libibverbs.so.1 is not loaded");
        find(library, "ibv_query_qp", query_qp);
        find(library, "ibv_modify_qp", modify_qp);
        find(library, "ibv_get_cq_event", get_cq_event);
        find(library, "ibv_ack_cq_events", ack_cq_events);
    }

private:
    template <typename Function>
    static void find(void* library, const char* name, Function& function) {
        function = reinterpret_cast<Function>(dlsym(library, name));
        if (!function) throw std::runtime_error(std::string("libibverbs.so.1 does not export ") + name);
    }
};

const VerbsLibrary& library(const ibv_qp* qp) {
    if (const VerbsLibrary* noop = NoopPair::find_library(qp)) return *noop;
    static const Library loaded;
    return loaded;
}

}  // namespace

bool Chain::fill(const Route& route, uint64_t id, const Extent* extents, uint32_t count) {
    uint64_t next_address = 0;  // The remote address just past the previous request.
    uint32_t key = 0;
    size_ = used_ = 0;
    if (route.ranges.empty() || route.local.empty()) return false;
    // The pages of a slice lie in a layer or two, and therefore in few of the ranges.
    uint64_t low = UINT64_MAX, high = 0;
    for (const Extent* e = extents; e != extents + count; ++e) {
        low = std::min(low, e->dst);
        high = std::max(high, e->dst);
    }
    const RemoteRange* first = find_range(route.ranges.data(), route.ranges.size(), low);
    const RemoteRange* end = find_range(first, static_cast<size_t>(&route.ranges.back() - first) + 1, high) + 1;
    // Local copies stay in registers. Members would be reloaded after every store to a request.
    const Route to = route;
    ibv_send_wr* request = requests_.data();
    ibv_sge* element = elements_.data();
    uint32_t num_sges = to.max_sges;  // of the previous request
    RemoteRange piece = to.local.front();  // Consecutive pages are usually in the same one.
    for (const Extent* e = extents; e != extents + count; ++e, ++element) {
        uint64_t remote = e->dst, local = e->src, length = e->length;
        const RemoteRange range = *find_range(first, static_cast<size_t>(end - first), remote);
        uint64_t within = remote - range.offset, address = range.address + within;
        if (remote < range.offset || within > range.length || length > range.length - within) return false;
        if (!piece.contains(local, length)) {
            piece = *find_range(to.local.data(), to.local.size(), local);
            if (!piece.contains(local, length)) return false;
        }
        uint64_t into = local - piece.offset;
        *element = {to.base + piece.address + into, static_cast<uint32_t>(length), piece.key};
        if (address == next_address && range.key == key && num_sges < to.max_sges) {
            request[-1].num_sge = static_cast<int>(++num_sges);
        } else {
            request->wr_id = id;
            request->next = request + 1;
            request->sg_list = element;
            request->num_sge = static_cast<int>(num_sges = 1);
            request->opcode = IBV_WR_RDMA_WRITE;
            request->send_flags = 0;
            request->wr.rdma.remote_addr = address;
            request->wr.rdma.rkey = key = range.key;
            ++request;
        }
        next_address = address + length;
    }
    size_ = static_cast<size_t>(request - requests_.data());
    used_ = count;
    return true;
}

void connect_pair(ibv_qp* qp, ibv_qp_attr attributes) {
    constexpr int kReceiving = IBV_QP_AV | IBV_QP_PATH_MTU | IBV_QP_DEST_QPN | IBV_QP_RQ_PSN | IBV_QP_MAX_DEST_RD_ATOMIC | IBV_QP_MIN_RNR_TIMER;
    constexpr int kSending = IBV_QP_SQ_PSN | IBV_QP_TIMEOUT | IBV_QP_RETRY_CNT | IBV_QP_RNR_RETRY | IBV_QP_MAX_QP_RD_ATOMIC;
    for (auto [state, mask] : {std::pair{IBV_QPS_RTR, kReceiving}, std::pair{IBV_QPS_RTS, kSending}}) {
        attributes.qp_state = state;
        if (int error = library(qp).modify_qp(qp, &attributes, IBV_QP_STATE | mask))
            throw std::system_error(error, std::generic_category(), "ibv_modify_qp");
    }
}

VerbsQueue::VerbsQueue(ibv_qp* qp) : qp_(qp) {
    ibv_qp_attr state{};
    ibv_qp_init_attr init_attr{};
    if (int error = library(qp_).query_qp(qp, &state, IBV_QP_CAP, &init_attr))
        throw std::system_error(error, std::generic_category(), "ibv_query_qp");
    caps_ = init_attr.cap;
    if (!qp->send_cq->channel || qp->send_cq->channel != qp->recv_cq->channel)
        throw std::invalid_argument("the send and receive completion queues must share one completion channel");
    int flags = fcntl(channel(), F_GETFL);
    fcntl(channel(), F_SETFL, flags | O_NONBLOCK);
}

ibv_wc_status VerbsQueue::probe(double seconds, ibv_sge page, uint64_t address, uint32_t key) {
    ibv_send_wr request{};
    request.opcode = IBV_WR_RDMA_WRITE;
    request.send_flags = IBV_SEND_SIGNALED;
    request.sg_list = &page;
    request.num_sge = 1;
    request.wr.rdma.remote_addr = address;
    request.wr.rdma.rkey = key;
    if (int error = post(&request)) throw std::system_error(error, std::generic_category(), "ibv_post_send");
    ibv_wc completion;
    for (double start = now();;) {
        double elapsed = now() - start;
        if (poll_send(&completion, 1) == 1) return completion.status;
        if (elapsed >= seconds) break;
        // Many probes of dead routes can wait at once, so they poll less and less often.
        timespec delay = to_timespec(std::max(20e-6, std::min(elapsed / 2, seconds - elapsed)));
        nanosleep(&delay, nullptr);
    }
    throw std::system_error(ETIMEDOUT, std::generic_category(), "RDMA probe write");
}

void VerbsQueue::arm(bool is_solicited_only) {
    if (qp_->recv_cq != qp_->send_cq) ibv_req_notify_cq(qp_->send_cq, 0);
    ibv_req_notify_cq(qp_->recv_cq, is_solicited_only);
}

bool VerbsQueue::clear_channel() {
    ibv_cq* queue;
    void* context;
    bool any = false;
    while (library(qp_).get_cq_event(qp_->send_cq->channel, &queue, &context) == 0) {
        library(qp_).ack_cq_events(queue, 1);
        any = true;
    }
    return any;
}

bool VerbsQueue::fail() {
    ibv_qp_attr state{};
    state.qp_state = IBV_QPS_ERR;
    return library(qp_).modify_qp(qp_, &state, IBV_QP_STATE) == 0;
}

bool VerbsQueue::is_destroyed() const {
    if (NoopPair::find_library(qp_)) return false;
    pollfd watched{channel(), 0, 0};
    return poll(&watched, 1, 0) == 1 && watched.revents & (POLLERR | POLLHUP);
}

}  // namespace kvferry
#endif
