// The queues of the built-in eviction policies, which kvstore/eviction documents.
#pragma once

#include <cmath>

#include "pool/blocks.hpp"
#include "pool/key_map.hpp"

namespace kvferry::pool {

class Policy {
public:
    explicit Policy(Blocks& blocks) : records_(blocks.records), links_(blocks.links), tree_(blocks.tree) {}
    virtual ~Policy() = default;

    // `ids` lists children before parents.
    virtual void add(const Ids& ids, double now) = 0;
    virtual void remove(Id id) = 0;
    // Called just after any block gets its key.
    virtual void follow_store(Id) {}
    // Called just before any block loses its key.
    virtual void forget(Id) {}
    // An eviction calls pop() `count` times between these two, and removes each block from the tree before it pops the next.
    virtual void begin_eviction(size_t /*count*/) {}
    virtual void end_eviction() {}
    virtual Id pop() = 0;
    // Returns the time at which the block that pop() would return expires.
    virtual double next_expiry() const { return INFINITY; }

protected:
    Column<Record>& records_;
    Column<Links>& links_;
    Tree& tree_;
};

class Lru : public Policy {
public:
    Lru(Blocks& blocks, double ttl) : Policy(blocks), ttl_(ttl) {}

    void add(const Ids& ids, double now) override {
        for (Id id : ids) {
            records_[id].queued_at = now;
            queue_.push(links_, id);
        }
    }

    void remove(Id id) override { queue_.remove(links_, id); }
    Id pop() override { return queue_.pop(links_); }
    double next_expiry() const override { return queue_.size ? records_[queue_.first].queued_at + ttl_ : INFINITY; }

private:
    double ttl_;
    Queue queue_;
};

class S3Fifo : public Policy {
public:
    using Policy::Policy;

    void resize(size_t max_small, size_t max_ghosts) {
        max_small_ = max_small;
        max_ghosts_ = max_ghosts;
    }

    void add(const Ids& ids, double) override {
        ++sequence_;
        uint8_t min_uses = 0;
        for (Id id : ids) {
            Record& record = records_[id];
            if (record.uses < min_uses) record.uses = min_uses;
            if (Id ghost = record.uses ? kNone : ghosts_.find(tree_.get_key(id))) {
                record.uses = 1;
                ghosts_.remove(ghost);
            }
            min_uses = record.uses;
            push(id);
        }
    }

    void remove(Id id) override { get_queue(id).remove(links_, id); }
    void begin_eviction(size_t) override { num_requeued_ = 0; }
    void end_eviction() override { ghosts_.trim(max_ghosts_); }

    Id pop() override {
        while (!is_small_next()) {
            Id id = main_.pop(links_);
            if (records_[id].uses == 1 || (num_requeued_ >= kMaxRequeued && tree_.is_leaf(id))) return id;
            --records_[id].uses;
            ++num_requeued_;
            push(id);
        }
        ghosts_.insert(tree_.get_key(small_.first));
        return small_.pop(links_);
    }

private:
    // If all blocks have several uses, one eviction would otherwise pass over the whole pool twice.
    static constexpr size_t kMaxRequeued = 1 << 17;

    Queue& get_queue(Id id) { return records_[id].uses ? main_ : small_; }

    void push(Id id) {
        records_[id].queued_at = sequence_;
        get_queue(id).push(links_, id);
    }

    bool is_small_next() const {
        if (!small_.size || !main_.size) return small_.size;
        return small_.size > max_small_ || records_[small_.first].queued_at <= records_[main_.first].queued_at;
    }

    size_t max_small_ = 0;
    size_t max_ghosts_ = 0;
    Queue small_;
    Queue main_;
    KeyMap ghosts_{0};
    double sequence_ = 0;
    size_t num_requeued_ = 0;
};

class Gdsf : public Policy {
public:
    Gdsf(Blocks& blocks, double cost_per_position)
        : Policy(blocks), cost_per_position_(cost_per_position),
          priorities_(blocks.capacity + 1), child_priorities_(blocks.capacity + 1) {}

    void follow_store(Id id) override {
        double highest = 0;
        for (Id child = tree_.get_first_child(id); child; child = tree_.get_next_sibling(child))
            if (records_[child].is_evictable) highest = std::max(highest, priorities_[child].value);
        child_priorities_[id] = highest;
    }

    void add(const Ids& ids, double) override {
        double priority = 0;
        for (Id id : ids) {
            double cost = 1 + records_[id].place * cost_per_position_;
            priority = std::max({priority, child_priorities_[id], clock_ + (1 + records_[id].uses) * cost});
            if (Id parent = tree_.get_stored_parent(id)) child_priorities_[parent] = std::max(priority, child_priorities_[parent]);
            priorities_[id] = {priority, ++sequence_};
            heap_.push(id);
        }
    }

    void remove(Id id) override { heap_.remove(id); }

    Id pop() override {
        Id id = heap_.top();
        heap_.remove(id);
        clock_ = priorities_[id].value;
        return id;
    }

private:
    double cost_per_position_;
    Column<Priority> priorities_;
    Column<double> child_priorities_;  // the highest priority that a child has had since the block was stored
    Heap heap_{priorities_, links_};
    double clock_ = 0;
    uint64_t sequence_ = 0;
};

}  // namespace kvferry::pool
