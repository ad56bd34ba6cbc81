// Carries writes between queue pairs, with loss and retransmission. A packet in flight outlives its sender.
#include <unistd.h>

#include <cstring>
#include <map>

#include "nic.hpp"

namespace sim {
namespace {

constexpr Nanoseconds kLatency = 200 * kMicrosecond;

// The largest payload that passes, by source and destination address. It is negative if all packets are lost.
std::map<std::string, int> routes;
Nanoseconds min_ack_timeout = 0;
Nanoseconds slice_delay = 0;

bool is_connected(const QueuePair& pair) {
    return (pair.state == IBV_QPS_RTR || pair.state == IBV_QPS_RTS) && !pair.is_destroyed && pair.nic->state != Device::removed;
}

QueuePair& get_peer(const QueuePair& pair) { return *pairs.at(pair.path.dest_qp_num - kFirstPairNumber); }

bool passes(const QueuePair& from, size_t nbytes) {
    const QueuePair& to = get_peer(from);
    if (!to.source || to.source->address != from.destination || to.destination != from.source->address) return false;
    if (to.source->is_roce_v1 != from.source->is_roce_v1 || to.nic->lid != from.path.ah_attr.dlid) return false;
    auto route = routes.find(from.source->address + from.destination);
    auto packet_bytes = static_cast<int>(std::min(nbytes, size_t{128} << from.path.path_mtu));
    return route != routes.end() && packet_bytes <= route->second;
}

void complete(ibv_cq* cq, ibv_wc completion, bool is_solicited = false) {
    auto& queue = use<CompletionQueue>(cq);
    queue.entries.push_back(completion);
    auto needed = is_solicited || completion.status ? CompletionQueue::for_solicited : CompletionQueue::for_any;
    if (queue.armed < needed) return;
    queue.armed = CompletionQueue::no;
    if (write(use<Channel>(cq->channel).writer, &cq, sizeof cq) < 0) fail("cannot signal a completion channel");
}

void complete_request(QueuePair& pair, const ibv_send_wr& request, ibv_wc_status status) {
    if (status || request.send_flags & IBV_SEND_SIGNALED) complete(pair.send_cq, {request.wr_id, status});
}

void complete_oldest(QueuePair& pair, ibv_wc_status status) {
    complete_request(pair, pair.unacknowledged.front().request, status);
    pair.unacknowledged.pop_front();
}

Key* find_key(const QueuePair& pair, uint32_t value) {
    Key* key = value >> 8 < keys.size() ? keys[value >> 8] : nullptr;
    bool matches = key && key->value == value && key->domain == pair.pd && (!key->only_pair || key->only_pair == &pair);
    return matches ? key : nullptr;
}

ibv_wc_status execute(QueuePair& target, const Write& write) {
    const ibv_send_wr& request = write.request;
    if (!write.payload.empty()) {
        Key* key = find_key(target, request.wr.rdma.rkey);
        char* memory = key && key->is_writable ? key->locate(request.wr.rdma.remote_addr, write.payload.size()) : nullptr;
        if (!memory) return IBV_WC_REM_ACCESS_ERR;
        // Both ends must split a message alike.
        ibv_mtu sender_mtu = get_peer(target).path.path_mtu;
        bool is_split = write.payload.size() > size_t{128} << std::min(sender_mtu, target.path.path_mtu);
        if (is_split && sender_mtu != target.path.path_mtu) return IBV_WC_REM_INV_REQ_ERR;
        write.payload.copy(memory, write.payload.size());
    }
    if (request.opcode == IBV_WR_RDMA_WRITE_WITH_IMM) {
        if (!target.num_receives--) fail("a write with immediate data found no receive");
        ibv_wc completion{0, IBV_WC_SUCCESS, IBV_WC_RECV_RDMA_WITH_IMM};
        completion.imm_data = request.imm_data;
        complete(target.recv_cq, completion, request.send_flags & IBV_SEND_SOLICITED);
    }
    ++target.expected_sequence;
    return IBV_WC_SUCCESS;
}

void restart_timer(QueuePair& pair);

void deliver(QueuePair& sender, const Write& write) {
    QueuePair& target = get_peer(sender);
    if (!is_connected(target) || !passes(sender, write.payload.size()) || write.sequence > target.expected_sequence) return;
    ibv_wc_status status = write.sequence == target.expected_sequence ? execute(target, write) : IBV_WC_SUCCESS;
    if (status) enter_error_state(target);
    if (!is_connected(sender) || !passes(target, 0)) return;
    auto& waiting = sender.unacknowledged;
    while (!waiting.empty() && waiting.front().sequence <= write.sequence) {
        complete_oldest(sender, waiting.front().sequence == write.sequence ? status : IBV_WC_SUCCESS);
        sender.num_retries = 0;
    }
    if (status) enter_error_state(sender);
}

void transmit(QueuePair& pair, size_t first) {
    std::deque<Write> burst(pair.unacknowledged.begin() + static_cast<ptrdiff_t>(first), pair.unacknowledged.end());
    bool is_slice = burst.back().request.opcode == IBV_WR_RDMA_WRITE_WITH_IMM;
    call_at(std::max(now() + kLatency + (is_slice ? slice_delay : 0), get_peer(pair).nic->paused_until), [&pair, burst = std::move(burst)] {
        size_t num_waiting = pair.unacknowledged.size();
        for (const Write& write : burst) deliver(pair, write);
        if (pair.unacknowledged.size() < num_waiting) restart_timer(pair);
    });
}

void restart_timer(QueuePair& pair) {
    uint64_t timer = ++pair.timer;
    if (pair.unacknowledged.empty()) return;
    call_at(now() + std::max(min_ack_timeout, Nanoseconds{4096} << pair.path.timeout), [&pair, timer] {
        if (timer != pair.timer || !is_connected(pair)) return;
        if (pair.num_retries++ == pair.path.retry_cnt) {
            complete_oldest(pair, IBV_WC_RETRY_EXC_ERR);
            return enter_error_state(pair);
        }
        transmit(pair, 0);
        restart_timer(pair);
    });
}

void bind_window(QueuePair& pair, const ibv_send_wr& request) {
    auto& window = use<Window>(request.bind_mw.mw);
    const ibv_mw_bind_info& range = request.bind_mw.bind_info;
    if (window.is_writable || window.pd != pair.pd || range.mr->pd != pair.pd) fail("a memory window is in use, or of another domain");
    window.value = request.bind_mw.rkey;
    window.only_pair = &pair;
    window.start = range.addr;
    window.nbytes = range.length;
    window.memory = use<Region>(range.mr).locate(range.addr, range.length);
    window.is_writable = true;
}

std::string gather(const QueuePair& pair, const ibv_send_wr& request) {
    std::string payload;
    for (const ibv_sge* piece = request.sg_list; piece != request.sg_list + request.num_sge; ++piece) {
        auto memory = reinterpret_cast<char*>(piece->addr);
        if (!(request.send_flags & IBV_SEND_INLINE)) {
            Key* key = find_key(pair, piece->lkey);
            memory = key ? key->locate(piece->addr, piece->length) : nullptr;
        }
        if (!memory) fail("a write was posted from memory that is not registered");
        payload.append(memory, piece->length);
    }
    return payload;
}

}  // namespace

bool resolves(const std::string& source, const std::string& destination) { return routes.count(source + destination); }

void enter_error_state(QueuePair& pair) {
    pair.state = IBV_QPS_ERR;
    while (!pair.unacknowledged.empty()) complete_oldest(pair, IBV_WC_WR_FLUSH_ERR);
    for (; pair.num_receives; --pair.num_receives) complete(pair.recv_cq, {0, IBV_WC_WR_FLUSH_ERR});
}

int post_send(ibv_qp* qp, ibv_send_wr* request, ibv_send_wr**) {
    auto& pair = use<QueuePair>(qp);
    // The doorbell of soft-RoCE is a command. That of a NIC is a store to memory, which cannot fail.
    if (pair.nic->state != Device::present) return pair.nic->id % 2 ? EIO : 0;
    if (pair.state < IBV_QPS_RTS || (pair.state == IBV_QPS_ERR && pair.flushes_late())) return EINVAL;
    size_t num_earlier = pair.unacknowledged.size();
    for (; request; request = request->next) {
        if (pair.state == IBV_QPS_ERR) {
            complete_request(pair, *request, IBV_WC_WR_FLUSH_ERR);
        } else if (request->opcode == IBV_WR_BIND_MW) {
            bind_window(pair, *request);
            complete_request(pair, *request, IBV_WC_SUCCESS);
        } else if (request->opcode == IBV_WR_LOCAL_INV) {
            keys.at(request->invalidate_rkey >> 8)->is_writable = false;
            complete_request(pair, *request, IBV_WC_SUCCESS);
        } else if (request->opcode == IBV_WR_RDMA_WRITE || request->opcode == IBV_WR_RDMA_WRITE_WITH_IMM) {
            pair.unacknowledged.push_back({*request, pair.next_sequence++, gather(pair, *request)});
        } else {
            fail("this opcode is not simulated");
        }
    }
    if (pair.unacknowledged.size() > num_earlier) transmit(pair, num_earlier);
    if (!num_earlier) restart_timer(pair);
    return 0;
}

int post_receive(ibv_qp* qp, ibv_recv_wr* request, ibv_recv_wr**) {
    auto& pair = use<QueuePair>(qp);
    for (; request; request = request->next) ++pair.num_receives;
    if (pair.state == IBV_QPS_ERR && pair.nic->state == Device::present) enter_error_state(pair);
    return 0;
}

extern "C" {

void sim_set_min_ack_timeout(int milliseconds) { min_ack_timeout = milliseconds * kMillisecond; }

// Slows the slices of hand-offs on all routes. Test writes are small, and stay fast.
void sim_delay_slices(int milliseconds) { slice_delay = milliseconds * kMillisecond; }

void sim_clear_routes() { routes.clear(); }

void sim_add_route(const char* source, const char* destination, int max_bytes) {
    routes[std::string(source, 16) + std::string(destination, 16)] = max_bytes;
}

// Counts the queue pairs on which the device `sender` could now hand off to `receiver`. Only a rail's target posts receives.
int sim_count_rails(int sender, int receiver) {
    int count = 0;
    for (QueuePair* pair : pairs) {
        if (pair->nic->id != sender || !is_connected(*pair) || !pair->source->is_valid) continue;
        QueuePair& target = get_peer(*pair);
        if (target.nic->id != receiver || !is_connected(target) || !target.source->is_valid) continue;
        count += target.num_receives && passes(*pair, 4096) && passes(target, 0);
    }
    return count;
}

}  // extern "C"
}  // namespace sim
