#include "common/link.hpp"

#include "common/extent_buffers.hpp"

namespace kvferry {

namespace {

constexpr double kRecheckSeconds = 1e-3;

// Waits for one link on the calling thread.
class BlockingWaiter final : public Waiter {
public:
    void watch(int fd, short events) override { fds_.push_back({fd, events, 0}); }
    bool may_spin() const override { return true; }
    // Waits for what the last step asked for, or until the eventfd `wake` is signaled.
    void wait(int wake) {
        watch(wake, POLLIN);
        wait_for(fds_.data(), fds_.size(), due_ - now());
        if (fds_.back().revents) clear_event(wake);
        fired_.clear();
        for (const pollfd& each : fds_)
            if (each.revents) fired_.push_back(each.fd);
        fds_.clear();
        due_ = INFINITY;
    }

private:
    std::vector<pollfd> fds_;
};

}  // namespace

void Link::poll(double seconds, std::vector<Completion>& out) {
    double until = now() + seconds;
    if (seconds > 0 && !has_wake_) {
        try {
            wake_ = make_event();
            has_wake_ = true;
        } catch (const std::system_error&) {  // The process is out of descriptors, so the loop below checks periodically.
        }
    }
    BlockingWaiter waiter;
    for (Next next; (next = step(waiter, until)) != Next::hold;) {
        if (next != Next::wait) continue;
        if (!has_wake_) waiter.wake_at(now() + kRecheckSeconds);
        waiter.wait(wake_.get());
    }
    collect(out);
}

Next Link::step(Waiter& waiter, double until) {
    if (sleeping_.load(std::memory_order_relaxed)) {
        sleeping_.store(false, std::memory_order_relaxed);
        if (has_spun_) spinner_.record_sleep();
        end_wait(waiter);
    }
    bool has_more = make_progress();
    if (has_news() || now() >= until) return Next::hold;
    if (has_more || ((has_spun_ = expects_reply() && waiter.may_spin()) && spin())) return Next::again;
    sleeping_.store(true, std::memory_order_seq_cst);
    std::atomic_thread_fence(std::memory_order_seq_cst);
    if (has_news() || !begin_wait(waiter)) return Next::again;
    waiter.wake_at(until);
    return Next::wait;
}

Status Link::check(const Request& request, const std::vector<Extent>& extents, RegionRef& local) {
    local = RegionRef(context_->regions, request.local_region);
    if (!local) return Status::not_registered;
    for (const Extent& e : extents)
        if (!local->contains(e.src, e.length) || (e.dst | e.length) > UINT64_MAX / 2) return Status::out_of_range;
    return extents.size() > 1 && !request.is_disjoint && Batches::overlap(extents) ? Status::overlap : Status::ok;
}

Status Link::prepare(const Request& request, std::vector<Extent>& extents, std::shared_ptr<Batch>& batch, uint64_t slice_bytes) {
    RegionRef local;
    Status status = check(request, extents, local);
    if (status != Status::ok) return status;
    struct LargeBatch : Batch {
        ~LargeBatch() { ExtentBuffers::give(std::move(extents)); }
    };
    if (ExtentBuffers::is_recycled(extents.capacity())) batch = std::make_shared<LargeBatch>();
    else batch = std::make_shared<Batch>();
    batch->request = request;
    batch->local = std::move(local);
    batch->extents = std::move(extents);
    Batches::split(*batch, slice_bytes);
    return Status::ok;
}

}  // namespace kvferry
