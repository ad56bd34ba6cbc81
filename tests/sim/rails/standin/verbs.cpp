// The functions of libibverbs that kvferry calls.
#include <fcntl.h>
#include <sys/mman.h>
#include <unistd.h>

#include "nic.hpp"

#undef ibv_query_port

namespace sim {
namespace {

// Returns whether the kernel refuses a command. Some take a while, so that other threads and changes get in between.
bool is_refused(Device* device) {
    if (draw() % 16 == 0) sleep_for(static_cast<Nanoseconds>(draw() % (2 * kMillisecond)));
    errno = EIO;
    return device->state != Device::present;
}

template <typename Own>
Own* create(ibv_context* context) {
    if (is_refused(use<Context>(context).nic)) return nullptr;
    auto object = new Own{};
    object->context = context;
    object->nic = use<Context>(context).nic;
    objects.push_back(object);
    return object;
}

template <typename Own, typename Public>
int destroy(Public* object) {
    use<Own>(object).is_destroyed = true;
    return 0;
}

template <typename Own>
Own* create_key(ibv_pd* domain) {
    auto key = create<Own>(use<Domain>(domain).context);
    if (!key) return nullptr;
    key->pd = key->domain = domain;
    key->rkey = key->value = static_cast<uint32_t>(keys.size() << 8 | 1);
    keys.push_back(key);
    return key;
}

void open_pipe(int& reader, int& writer) {
    int ends[2];
    if (pipe2(ends, O_CLOEXEC)) fail("the process has too many descriptors");
    reader = ends[0];
    writer = ends[1];
}

int poll_completions(ibv_cq* cq, int max_count, ibv_wc* out) {
    auto& entries = use<CompletionQueue>(cq).entries;
    int count = 0;
    for (; count < max_count && !entries.empty(); entries.pop_front()) out[count++] = entries.front();
    return count;
}

int request_event(ibv_cq* cq, int is_solicited_only) {
    auto& queue = use<CompletionQueue>(cq);
    queue.armed = std::max(queue.armed, is_solicited_only ? CompletionQueue::for_solicited : CompletionQueue::for_any);
    return 0;
}

int set_path(QueuePair& pair, const ibv_qp_attr& path) {
    Gid& source = pair.nic->gids[path.ah_attr.grh.sgid_index];
    if (!source.is_valid) return ENODATA;
    std::string destination(reinterpret_cast<const char*>(path.ah_attr.grh.dgid.raw), 16);
    if (!source.address[0] != !destination[0]) return EINVAL;  // One is IPv4 and the other IPv6.
    if (!pair.nic->lid && !resolves(source.address, destination)) {
        sleep_for(kSecond);
        return ETIMEDOUT;
    }
    ++source.num_users;
    pair.source = &source;
    pair.destination = destination;
    pair.path = path;
    pair.next_sequence = path.sq_psn;
    pair.expected_sequence = path.rq_psn;
    return 0;
}

}  // namespace
}  // namespace sim

using namespace sim;

extern "C" {

ibv_device** ibv_get_device_list(int* count) {
    auto list = new ibv_device*[devices.size() + 1]();
    *count = 0;
    for (Device* device : devices)
        if (device->host == get_host() && device->state == Device::present) {
            // Like libibverbs, keep the name that the device had when it was first listed.
            if (!device->name[0]) device->kernel_name.copy(device->name, IBV_SYSFS_NAME_MAX - 1);
            list[(*count)++] = device;
        }
    return list;
}

void ibv_free_device_list(ibv_device** list) { delete[] list; }

ibv_context* ibv_open_device(ibv_device* device) {
    auto nic = static_cast<Device*>(device);
    if (is_refused(nic)) return nullptr;
    auto context = new Context{};
    context->device = context->nic = nic;
    open_pipe(context->async_fd, context->event_writer);
    context->ops.alloc_mw = [](ibv_pd* domain, ibv_mw_type) -> ibv_mw* { return create_key<Window>(domain); };
    context->ops.dealloc_mw = destroy<Window>;
    context->ops.poll_cq = poll_completions;
    context->ops.req_notify_cq = request_event;
    context->ops.post_send = post_send;
    context->ops.post_recv = post_receive;
    nic->contexts.push_back(context);
    objects.push_back(context);
    return context;
}

int ibv_close_device(ibv_context* context) {
    close(use<Context>(context).event_writer);
    close(context->async_fd);
    return destroy<Context>(context);
}

int ibv_query_device(ibv_context* context, ibv_device_attr* out) {
    if (is_refused(use<Context>(context).nic)) return EIO;
    out->device_cap_flags = IBV_DEVICE_MEM_WINDOW | IBV_DEVICE_MEM_WINDOW_TYPE_2B;
    out->max_mr_size = UINT64_MAX;
    out->max_qp = out->max_cq = out->max_mr = out->max_mw = 1 << 18;
    out->max_qp_wr = out->max_cqe = 1 << 15;
    out->max_sge = out->max_qp_rd_atom = out->max_qp_init_rd_atom = 16;
    return 0;
}

int ibv_query_port(ibv_context* context, uint8_t, _compat_ibv_port_attr* attributes) {
    Device* nic = use<Context>(context).nic;
    if (is_refused(nic)) return EIO;
    auto out = reinterpret_cast<ibv_port_attr*>(attributes);
    out->state = nic->is_active ? IBV_PORT_ACTIVE : IBV_PORT_DOWN;
    out->active_mtu = static_cast<ibv_mtu>(__builtin_ctz(static_cast<unsigned>(nic->mtu / 128)));
    out->lid = static_cast<uint16_t>(nic->lid);
    out->pkey_tbl_len = 1;
    return 0;
}

ibv_pd* ibv_alloc_pd(ibv_context* context) { return create<Domain>(context); }
int ibv_dealloc_pd(ibv_pd* domain) { return destroy<Domain>(domain); }

ibv_mr* ibv_reg_mr_iova2(ibv_pd* domain, void* memory, size_t nbytes, uint64_t start, unsigned access) {
    auto region = create_key<Region>(domain);
    if (!region) return nullptr;
    region->lkey = region->rkey;
    region->addr = region->memory = static_cast<char*>(memory);
    region->length = region->nbytes = nbytes;
    region->start = start;
    region->is_writable = access & IBV_ACCESS_REMOTE_WRITE;
    return region;
}

ibv_mr* ibv_reg_dmabuf_mr(ibv_pd* domain, uint64_t offset, size_t nbytes, uint64_t start, int fd, int access) {
    void* memory = mmap(nullptr, nbytes, PROT_READ | PROT_WRITE, MAP_SHARED, fd, static_cast<off_t>(offset));
    return memory == MAP_FAILED ? nullptr : ibv_reg_mr_iova2(domain, memory, nbytes, start, static_cast<unsigned>(access));
}

int ibv_dereg_mr(ibv_mr* region) { return destroy<Region>(region); }

ibv_comp_channel* ibv_create_comp_channel(ibv_context* context) {
    auto channel = create<Channel>(context);
    if (!channel) return nullptr;
    open_pipe(channel->fd, channel->writer);
    channels.push_back(channel);
    return channel;
}

int ibv_destroy_comp_channel(ibv_comp_channel* channel) {
    auto& own = use<Channel>(channel);
    if (own.nic->state != Device::removed) close(own.writer);
    close(own.fd);
    return destroy<Channel>(channel);
}

ibv_cq* ibv_create_cq(ibv_context* context, int, void*, ibv_comp_channel* channel, int) {
    auto queue = create<CompletionQueue>(context);
    if (queue) queue->channel = channel;
    return queue;
}

int ibv_destroy_cq(ibv_cq* queue) { return destroy<CompletionQueue>(queue); }

int ibv_get_cq_event(ibv_comp_channel* channel, ibv_cq** queue, void**) {
    return read(use<Channel>(channel).fd, queue, sizeof *queue) > 0 ? 0 : -1;
}

void ibv_ack_cq_events(ibv_cq*, unsigned) {}

ibv_qp* ibv_create_qp(ibv_pd* domain, ibv_qp_init_attr* attributes) {
    auto pair = create<QueuePair>(use<Domain>(domain).context);
    if (!pair) return nullptr;
    pair->pd = domain;
    pair->send_cq = attributes->send_cq;
    pair->recv_cq = attributes->recv_cq;
    pair->capacity = attributes->cap;
    pair->qp_num = kFirstPairNumber + static_cast<uint32_t>(pairs.size());
    pairs.push_back(pair);
    return pair;
}

int ibv_query_qp(ibv_qp* qp, ibv_qp_attr* state, int, ibv_qp_init_attr* attributes) {
    if (is_refused(use<QueuePair>(qp).nic)) return EIO;
    state->qp_state = qp->state;
    attributes->cap = use<QueuePair>(qp).capacity;
    return 0;
}

int ibv_modify_qp(ibv_qp* qp, ibv_qp_attr* attributes, int mask) {
    if (is_refused(use<QueuePair>(qp).nic)) return EIO;
    int error = mask & IBV_QP_AV ? set_path(use<QueuePair>(qp), *attributes) : 0;
    auto& pair = use<QueuePair>(qp);
    if (error) return error;
    pair.state = attributes->qp_state;
    if (pair.state != IBV_QPS_ERR) return 0;
    if (pair.flushes_late() && pair.has_slice()) {
        call_at(now() + 20 * kMillisecond, [&pair] {
            if (!pair.is_destroyed) enter_error_state(pair);
        });
    } else {
        enter_error_state(pair);
    }
    return 0;
}

int ibv_destroy_qp(ibv_qp* qp) {
    auto& pair = use<QueuePair>(qp);
    if (pair.state == IBV_QPS_ERR && pair.has_slice() && pair.nic->state == Device::present)
        fail("a rail was given up before its NIC had flushed its slices");
    if (Gid* source = use<QueuePair>(qp).source) --source->num_users;
    return destroy<QueuePair>(qp);
}

}  // extern "C"
