// Simulated RDMA devices. They follow soft-RoCE and the kernel's uverbs layer in these respects:
//
// - A removed GID keeps its index while a queue pair refers to it. Connecting from that index fails with ENODATA.
// - Connecting to an address that does not resolve blocks for a second, and fails with ETIMEDOUT.
// - A change of the MTU raises no event. Any path MTU is accepted, and packets that are too large are lost.
// - While a device is being removed, commands fail with EIO but its queue pairs still accept writes. They are then
//   destroyed without completions, and the completion channels poll as failed. Destroying an object still succeeds.
//
// No object is ever freed, so that a use after its destruction is reported.
#pragma once
#include <infiniband/verbs.h>

#include <deque>
#include <string>
#include <vector>

#include "scheduler.hpp"

namespace sim {

constexpr uint32_t kFirstPairNumber = 16;

struct Context;

struct Gid {
    std::string address;  // 16 bytes
    bool is_roce_v1 = false;
    bool is_valid = false;
    int num_users = 0;
};

struct Device : ibv_device {
    enum State { present, being_removed, removed };

    int id = 0;
    int host = 0;
    std::string kernel_name;
    State state = present;
    bool is_active = false;
    int mtu = 0;
    int lid = 0;  // 0 on RoCE
    Nanoseconds paused_until = 0;
    Gid gids[64];
    std::vector<Context*> contexts;
};

struct Object {
    Device* nic = nullptr;
    bool is_destroyed = false;
    bool is_marked = false;
};

struct Context : ibv_context, Object {
    int event_writer = -1;
};

struct Domain : ibv_pd, Object {};

struct Channel : ibv_comp_channel, Object {
    int writer = -1;
};

struct CompletionQueue : ibv_cq, Object {
    enum Armed { no, for_solicited, for_any };

    Armed armed = no;
    std::deque<ibv_wc> entries;
};

struct QueuePair;

// What an lkey or rkey gives access to. A memory window works only on its queue pair.
struct Key : Object {
    uint32_t value = 0;
    ibv_pd* domain = nullptr;
    QueuePair* only_pair = nullptr;
    uint64_t start = 0;
    uint64_t nbytes = 0;
    char* memory = nullptr;
    bool is_writable = false;

    char* locate(uint64_t address, uint64_t size) const {
        bool is_inside = address >= start && address + size <= start + nbytes;
        return is_inside && !is_destroyed ? memory + (address - start) : nullptr;
    }
};

struct Region : ibv_mr, Key {};
struct Window : ibv_mw, Key {};

struct Write {
    ibv_send_wr request;
    uint32_t sequence;
    std::string payload;
};

struct QueuePair : ibv_qp, Object {
    ibv_qp_cap capacity{};
    ibv_qp_attr path{};
    Gid* source = nullptr;
    std::string destination;
    std::deque<Write> unacknowledged;
    uint32_t next_sequence = 0;
    uint32_t expected_sequence = 0;
    int num_retries = 0;
    uint64_t timer = 0;  // Changing it cancels the pending retransmission.
    uint32_t num_receives = 0;

    // As with bnxt_re in rdma-core 46 and older, these NICs reject posts once the queue pair has failed, and flush it later.
    bool flushes_late() const { return nic->id % 2 == 0; }
    bool has_slice() const {
        return !unacknowledged.empty() && unacknowledged.back().request.opcode == IBV_WR_RDMA_WRITE_WITH_IMM;
    }
};

inline std::vector<Device*> devices;
inline std::vector<Object*> objects;
inline std::vector<Channel*> channels;
inline std::vector<QueuePair*> pairs;  // by number
inline std::vector<Key*> keys;         // by all but the low byte

template <typename Own, typename Public>
Own& use(Public* object) {
    Own& own = *static_cast<Own*>(object);
    if (own.is_destroyed) fail("a verbs object was used after its destruction");
    return own;
}

bool resolves(const std::string& source, const std::string& destination);
void enter_error_state(QueuePair& pair);
int post_send(ibv_qp* qp, ibv_send_wr* request, ibv_send_wr**);
int post_receive(ibv_qp* qp, ibv_recv_wr* request, ibv_recv_wr**);

}  // namespace sim
