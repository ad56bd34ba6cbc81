// The calls with which the simulation creates, changes and inspects devices.
#include <rdma/ib_user_verbs.h>
#include <unistd.h>

#include <cstring>

#include "nic.hpp"

namespace sim {
namespace {

void raise_event(Device& device, ibv_event_type type) {
    ib_uverbs_async_event_desc event{1, type, 0};
    for (Context* context : device.contexts)
        if (!context->is_destroyed && write(context->event_writer, &event, sizeof event) < 0) fail("cannot raise an event");
}

}  // namespace

extern "C" {

void sim_forget_devices() {
    devices.clear();
    objects.clear();
    channels.clear();
    pairs.clear();
    keys.clear();
}

int sim_add_device(int host) {
    auto device = new Device{};
    device->id = static_cast<int>(devices.size());
    device->host = host;
    ("uverbs" + std::to_string(device->id)).copy(device->dev_name, IBV_SYSFS_NAME_MAX - 1);
    devices.push_back(device);
    return device->id;
}

void sim_name_device(int id, const char* name) { devices[id]->kernel_name = name; }

void sim_begin_removal(int id) { devices[id]->state = Device::being_removed; }

void sim_end_removal(int id) {
    devices[id]->state = Device::removed;
    for (Channel* channel : channels)
        if (channel->nic->id == id && !channel->is_destroyed) close(channel->writer);
    raise_event(*devices[id], IBV_EVENT_DEVICE_FATAL);
}

void sim_set_port(int id, bool is_active, int mtu, int lid) {
    Device& device = *devices[id];
    if (device.is_active != is_active) raise_event(device, is_active ? IBV_EVENT_PORT_ACTIVE : IBV_EVENT_PORT_ERR);
    if (device.lid != lid) raise_event(device, IBV_EVENT_LID_CHANGE);
    device.is_active = is_active;
    device.mtu = mtu;
    device.lid = lid;
}

// Holds the packets for a device in the switch, as pause frames do.
void sim_pause(int id, int milliseconds) { devices[id]->paused_until = now() + milliseconds * kMillisecond; }

int sim_add_gid(int id, const char* address, bool is_roce_v1) {
    Device& device = *devices[id];
    for (Gid& gid : device.gids) {
        if (gid.is_valid || gid.num_users) continue;
        gid = {std::string(address, 16), is_roce_v1, true};
        raise_event(device, IBV_EVENT_GID_CHANGE);
        return static_cast<int>(&gid - device.gids);
    }
    fail("a GID table is full");
}

void sim_remove_gid(int id, int index) {
    devices[id]->gids[index].is_valid = false;
    raise_event(*devices[id], IBV_EVENT_GID_CHANGE);
}

int sim_count_objects(bool only_of_removed_devices) {
    int count = 0;
    for (Object* object : objects) count += !object->is_destroyed && (!only_of_removed_devices || object->nic->state == Device::removed);
    return count;
}

// The next two counts leave out what is created after this call, such as the queue pairs of a search that goes on.
void sim_mark_objects() {
    for (Object* object : objects) object->is_marked = true;
}

int sim_count_queue_pairs() {
    int count = 0;
    for (QueuePair* pair : pairs) count += pair->is_marked && !pair->is_destroyed;
    return count;
}

int sim_count_regions() {
    int count = 0;
    for (Key* key : keys) count += key->is_marked && !key->is_destroyed && key->memory && !key->only_pair;
    return count;
}

}  // extern "C"
}  // namespace sim
