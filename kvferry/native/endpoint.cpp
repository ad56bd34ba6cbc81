#include "endpoint.hpp"

#include <algorithm>
#include <thread>

namespace kvferry {

namespace {

unsigned count_helpers(unsigned copy_threads) {
    unsigned threads = copy_threads ? copy_threads : std::clamp(std::thread::hardware_concurrency(), 1u, 4u);
    return threads - 1;  // The submitting thread also copies.
}

}  // namespace

Endpoint::Endpoint(unsigned copy_threads) : context_(std::make_shared<Context>(count_helpers(copy_threads))) {
    Reactor::get_poller();  // Its descriptors are created now, rather than when a link may find none left.
}

uint32_t Endpoint::add_region(uint8_t* base, uint64_t size) {
    return context_->regions.add(base, size);
}

bool Endpoint::remove_region(uint32_t region, double seconds, bool& known) {
    return context_->regions.close(region, seconds, known);
}

Endpoint::OpenResult Endpoint::open_window(uint64_t window, uint32_t epoch, uint32_t region, const uint64_t* offsets,
                                           const uint64_t* lengths, size_t count, uint64_t stride, uint64_t num_copies) {
    RegionRef use(context_->regions, region);
    if (!use) return OpenResult::no_region;
    for (size_t i = 0; i < count; ++i)
        if (!use->contains(offsets[i], lengths[i])) return OpenResult::out_of_range;
    ByteSet bytes(offsets, lengths, count);
    if (!bytes.repeat(stride, num_copies, use->size)) return OpenResult::out_of_range;
    return context_->windows.open(window, epoch, region, std::move(bytes)) ? OpenResult::ok : OpenResult::already_open;
}

uint64_t Endpoint::serve_shm(Fd sock, int ring, Fd sq_event, Fd cq_event, PeerMemories memories) {
    std::lock_guard lock(mutex_);
    if (closed_) throw std::invalid_argument("the endpoint is closed");
    uint64_t id = next_link_++;
    auto target = std::make_shared<ShmTarget>(std::make_shared<TargetLink>(context_, id), std::move(sock), ring,
                                              std::move(sq_event), std::move(cq_event), std::move(memories));
    target->start();
    peers_[id].shm = target;
    return id;
}

template <typename Target>
std::shared_ptr<Target> Endpoint::find_or_create_target(uint64_t& link) {
    std::lock_guard lock(mutex_);
    if (closed_) throw std::invalid_argument("the endpoint is closed");
    if (link) {
        auto found = peers_.find(link);
        return found == peers_.end() ? nullptr : std::dynamic_pointer_cast<Target>(found->second.streams);
    }
    link = next_link_++;
    auto target = std::make_shared<Target>(std::make_shared<TargetLink>(context_, link));
    peers_[link].streams = target;
    return target;
}

uint64_t Endpoint::serve_tcp(uint64_t link, Fd sock) {
    auto target = find_or_create_target<TcpTarget>(link);
    return target && target->add(std::move(sock)) ? link : 0;
}

#if KVFERRY_VERBS
uint32_t Endpoint::serve_verbs(uint64_t& link, Fd sock, ibv_qp* qp, std::vector<ServedRegion> regions, uint8_t* mailbox,
                               uint32_t slots, KeyPolicy policy) {
    auto target = find_or_create_target<VerbsTarget>(link);
    return target ? target->add(std::move(sock), qp, std::move(regions), mailbox, slots, policy) : 0;
}

std::vector<uint32_t> Endpoint::served_rails(uint64_t link) {
    std::lock_guard lock(mutex_);
    auto found = peers_.find(link);
    return found == peers_.end() || !found->second.streams ? std::vector<uint32_t>{} : found->second.streams->streams();
}

void Endpoint::end_served_rail(uint64_t link, uint32_t rail) {
    std::lock_guard lock(mutex_);
    auto found = peers_.find(link);
    if (found != peers_.end() && found->second.streams) found->second.streams->hang_up(rail);
}

std::shared_ptr<VerbsLink> Endpoint::connect_verbs() {
    auto link = std::make_shared<VerbsLink>(context_);
    track(link);
    return link;
}
#endif

void Endpoint::drop(uint64_t link) {
    Peer peer;
    {
        std::lock_guard lock(mutex_);
        auto found = peers_.find(link);
        if (found == peers_.end()) return;
        peer = found->second;
    }
    if (peer.shm) {
        peer.shm->stop();
        peer.shm->wait_done();
    }
    if (peer.streams) peer.streams->stop();
}

double Endpoint::check_timeouts() {
    std::vector<std::shared_ptr<StreamTarget>> targets;
    {
        std::lock_guard lock(mutex_);
        for (auto& [id, peer] : peers_)
            if (peer.streams) targets.push_back(peer.streams);
    }
    double due = INFINITY, time = now();
    for (auto& target : targets) due = std::min(due, target->check_timeouts(time));
    return due;
}

bool Endpoint::take_events(double seconds, std::vector<Event>& taken) {
    bool woken = context_->events.take(seconds, taken);
    for (auto& event : taken) {
        if (event.kind != EventKind::link_ended) continue;
        drop(event.link);
        std::lock_guard lock(mutex_);
        peers_.erase(event.link);
    }
    return woken;
}

std::vector<Event> Endpoint::events(double seconds) {
    double until = now() + seconds;
    while (true) {
        std::vector<Event> taken;
        double due = std::min(until, check_timeouts());
        if (take_events(due - now(), taken) || !taken.empty() || now() >= until) return taken;
    }
}

Next Endpoint::step(Waiter& waiter, double until) {
    if (!polled_.empty() || now() >= until) return Next::hold;
    waiter.wake_at(std::min(until, check_timeouts()));
    return take_events(0, polled_) || !polled_.empty() ? Next::hold : Next::wait;
}

std::shared_ptr<Link> Endpoint::connect_shm(Fd sock, int ring, Fd sq_event, Fd cq_event) {
    auto link = std::make_shared<ShmLink>(context_, std::move(sock), ring, std::move(sq_event), std::move(cq_event));
    track(link);
    return link;
}

std::shared_ptr<TcpLink> Endpoint::connect_tcp(uint64_t max_unacked) {
    auto link = std::make_shared<TcpLink>(context_, max_unacked);
    track(link);
    return link;
}

void Endpoint::track(const std::shared_ptr<Link>& link) {
    std::lock_guard lock(mutex_);
    if (closed_) throw std::invalid_argument("the endpoint is closed");
    links_.erase(std::remove_if(links_.begin(), links_.end(), [](auto& weak) { return weak.expired(); }), links_.end());
    links_.push_back(link);
}

void Endpoint::close() {
    std::vector<std::shared_ptr<Link>> links;
    std::vector<uint64_t> peers;
    {
        std::lock_guard lock(mutex_);
        closed_ = true;
        for (auto& weak : links_)
            if (auto link = weak.lock()) links.push_back(link);
        for (auto& [id, peer] : peers_) peers.push_back(id);
    }
    for (auto& link : links) link->end();
    for (uint64_t peer : peers) drop(peer);
    context_->tasks.join();
    context_->events.wake();
}

}  // namespace kvferry
