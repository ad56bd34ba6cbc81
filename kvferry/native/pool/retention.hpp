// Orders the retained blocks by deadline and then by release, overall and within each tenant (kvstore/pool/retention.py).
#pragma once

#include "pool/blocks.hpp"
#include "pool/namespaces.hpp"

namespace kvferry::pool {

// A priority queue from which any member can be removed. Most deadlines arrive in order, and those members take constant time in
// a list. Only the others need a heap.
class DeadlineQueue {
public:
    DeadlineQueue(const Column<Priority>& deadlines, Column<Links>& links)
        : deadlines_(deadlines), links_(links), unordered_(deadlines, links) {}

    size_t size() const { return ordered_.size + unordered_.size(); }

    Id top() const {
        if (!unordered_.size()) return ordered_.first;
        const Id other = unordered_.top();
        return ordered_.size && deadlines_[ordered_.first] < deadlines_[other] ? ordered_.first : other;
    }

    void push(Id id) {
        if (!ordered_.size || deadlines_[ordered_.last] < deadlines_[id]) return ordered_.push(links_, id);
        links_[id].previous = id;  // No member of the list links to itself.
        unordered_.push(id);
    }

    void remove(Id id) {
        if (links_[id].previous == id) unordered_.remove(id);
        else ordered_.remove(links_, id);
    }

private:
    const Column<Priority>& deadlines_;
    Column<Links>& links_;
    Queue ordered_;
    Heap unordered_;
};

class Retention {
public:
    Retention(Blocks& blocks, Namespaces& namespaces)
        : blocks_(blocks), namespaces_(namespaces), deadlines_(blocks.capacity + 1), share_links_(blocks.capacity + 1) {}

    size_t size() const { return all_.size(); }
    double get_deadline(Id id) const { return blocks_.records[id].is_retained ? deadlines_[id].value : 0; }

    // Extends the retention of a block that is not queued.
    void extend(Id id, double deadline) {
        if (deadline <= get_deadline(id)) return;
        deadlines_[id].value = deadline;
        blocks_.records[id].is_retained = true;
    }

    void add(Id id) {
        deadlines_[id].sequence = ++sequence_;
        all_.push(id);
        Tenant* tenant = get_tenant(id);
        auto share = shares_.find(tenant);
        if (share == shares_.end()) share = shares_.emplace(tenant, Share{{deadlines_, share_links_}, sequence_}).first;
        share->second.queue.push(id);
    }

    void remove(Id id) {
        all_.remove(id);
        auto share = shares_.find(get_tenant(id));
        share->second.queue.remove(id);
        if (!share->second.queue.size()) shares_.erase(share);
    }

    // Returns the block with the earliest deadline, or kNone.
    Id find_first() const { return size() ? all_.top() : kNone; }

    Id find_first(Tenant* tenant) const {
        auto share = shares_.find(tenant);
        return share == shares_.end() ? kNone : share->second.queue.top();
    }

    // Ends the retention of the expired blocks, and then of others until the tenants without a quota retain `max_blocks`.
    Ids take_ended(double now, size_t max_blocks) {
        Ids ended;
        size_t num_releases = 0;
        while (size() && get_deadline(all_.top()) <= now) {
            if (ended.empty() || blocks_.records[ended.back()].let_go != blocks_.records[all_.top()].let_go) {
                if (ended.size() >= kMaxExpired || ++num_releases > kMaxExpiredReleases) break;
            }
            take(all_.top(), ended);
        }
        while (size() > max_blocks) {
            size_t total = 0;
            const Share* largest = nullptr;
            for (const auto& [tenant, share] : shares_) {
                if (tenant->has_quota) continue;
                total += share.queue.size();
                if (!largest || share.is_larger(*largest)) largest = &share;
            }
            if (total <= max_blocks) break;
            size_t count = std::min(total - max_blocks, (largest->queue.size() + 7) / 8);  // Another may then be the largest.
            while (count--) take(largest->queue.top(), ended);
        }
        return ended;
    }

private:
    // These bound the time of one call. The rest stays retained until the pool's next operations.
    static constexpr size_t kMaxExpired = 8192;
    static constexpr size_t kMaxExpiredReleases = 256;

    struct Share {
        bool is_larger(const Share& other) const {
            return queue.size() != other.queue.size() ? queue.size() > other.queue.size() : since < other.since;
        }

        DeadlineQueue queue;
        uint64_t since;
    };

    Tenant* get_tenant(Id id) const { return &namespaces_.get_tenant(blocks_.records[id].space); }

    void take(Id id, Ids& ended) {
        remove(id);
        blocks_.records[id].is_retained = false;
        ended.push_back(id);
    }

    Blocks& blocks_;
    Namespaces& namespaces_;
    Column<Priority> deadlines_;
    Column<Links> share_links_;
    DeadlineQueue all_{deadlines_, blocks_.links};
    std::map<Tenant*, Share> shares_;
    uint64_t sequence_ = 0;
};

}  // namespace kvferry::pool
