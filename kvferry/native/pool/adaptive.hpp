// The per-block half of the adaptive policy. Python classifies each release and fits the model (kvstore/eviction/adaptive).
//
// A run is a chain of blocks with the same class and time. An eviction ranks the leaves of the tree, or a sample of them, and
// takes the run of the least valuable one. A parent that thereby becomes a leaf joins the ranking.
#pragma once

#include <tuple>

#include "pool/policies.hpp"
#include "pool/visit_table.hpp"

namespace kvferry::pool {

class Adaptive : public Policy {
public:
    // Consecutive blocks of a chain that have the same latest visit.
    struct Group {
        Id first;
        uint64_t visit;
        size_t num_blocks;
        bool starts_chain;
    };

    Adaptive(Blocks& blocks, size_t max_keys, std::vector<double> ages, const double* values, size_t num_classes)
        : Policy(blocks), visits_(blocks.capacity + 1), removed_(max_keys),
          ages_(std::move(ages)), values_(values), num_classes_(num_classes) {}

    // Until they are classified, the blocks keep the time at which they were acquired.
    void add(const Ids& ids, double) override {
        for (Id id : ids) queue_.push(links_, id);
        unclassified_ = ids;
    }

    void remove(Id id) override {
        queue_.remove(links_, id);
        records_[id].queued_at = now;
        if (id == cut_) cut_ = kNone;
    }

    void forget(Id id) override {
        removed_.prefetch(tree_.get_key(tree_.get_parent(id)));
        if (visits_[id]) removed_.put(tree_.get_key(id), std::exchange(visits_[id], 0));
    }

    // Returns the number of each key's latest visit, or 0.
    std::vector<uint64_t> find_visits(const Keys& keys) const {
        for (const Key& key : keys) {
            tree_.prefetch(key);
            removed_.prefetch(key);
        }
        std::vector<uint64_t> visits;
        for (const Key& key : keys) visits.push_back(find_visit(tree_.find(key), key));
        return visits;
    }

    // Groups the blocks of the latest add(), parents first.
    std::vector<Group> group_unclassified() const {
        std::vector<Group> groups;
        for (Id id : unclassified_)
            if (!visits_[id]) removed_.prefetch(tree_.get_key(id));
        Id previous = kNone;
        for (size_t index = unclassified_.size(); index--;) {
            Id id = unclassified_[index];
            uint64_t visit = find_visit(id, tree_.get_key(id));
            bool starts_chain = !previous || tree_.get_parent(id) != previous;
            if (!starts_chain && visit && !groups.back().visit) adopt_forgotten(groups, visit);
            if (starts_chain || visit != groups.back().visit) groups.push_back({id, visit, 0, starts_chain});
            ++groups.back().num_blocks;
            previous = id;
        }
        return groups;
    }

    // Makes the next of those blocks a run.
    void classify(size_t num_blocks, uint64_t visit, uint16_t reuse_class) {
        check(num_blocks <= unclassified_.size() && reuse_class < num_classes_, "a run needs released blocks and a valid class");
        removed_.latest = visit;
        while (num_blocks--) {
            Id id = unclassified_.back();
            unclassified_.pop_back();
            records_[id].queued_at = now;
            records_[id].reuse_class = reuse_class;
            visits_[id] = static_cast<uint32_t>(visit);
        }
    }

    void begin_eviction(size_t count) override {
        ranked_.clear();
        if (!finishes_runs || !is_candidate(cut_)) cut_ = kNone;
        if (follows_lru) return;
        size_t max_ranked = kMinRanked + 2 * count;
        size_t num_visited = 0;
        tree_.sample_leaves([&](Id id) {
            if (records_[id].is_evictable) ranked_.push_back(rank(id));
            return ranked_.size() < max_ranked && ++num_visited < 4 * max_ranked;
        });
        std::make_heap(ranked_.begin(), ranked_.end(), std::greater<>());
    }

    Id pop() override {
        Id id = is_candidate(cut_) ? cut_ : pop_ranked();
        if (!id) id = find_oldest();
        exposed_ = tree_.get_stored_parent(id);
        const Record& parent = records_[exposed_];
        bool is_same_run = parent.queued_at == records_[id].queued_at && parent.reuse_class == records_[id].reuse_class;
        cut_ = is_same_run ? exposed_ : kNone;
        queue_.remove(links_, id);
        return id;
    }

    double now = 0;
    double spared_since = INFINITY;  // Blocks that were released later go last.
    bool follows_lru = false;
    bool finishes_runs = false;  // An eviction begins with the run that the one before it has cut.

private:
    using Rank = std::tuple<double, double, Id>;  // value, time, block

    static constexpr size_t kMinRanked = 4096;

    // Gives the last group, whose keys the table has dropped, the visit of the key that follows it.
    static void adopt_forgotten(std::vector<Group>& groups, uint64_t visit) {
        Group& last = groups.back();
        last.visit = visit;
        if (last.starts_chain || groups.end()[-2].visit != visit) return;
        groups.end()[-2].num_blocks += last.num_blocks;
        groups.pop_back();
    }

    uint64_t find_visit(Id id, const Key& key) const { return visits_[id] ? removed_.widen(visits_[id]) : removed_.find(key); }
    bool is_candidate(Id id) const { return records_[id].is_evictable && tree_.is_leaf(id); }

    Rank rank(Id id) const {
        double time = records_[id].queued_at;
        if (time > spared_since) return {INFINITY, time, id};
        double age = std::clamp(now - time, ages_.front(), ages_.back());
        size_t bin = std::upper_bound(ages_.begin() + 1, ages_.end() - 1, age) - ages_.begin() - 1;
        double fraction = (age - ages_[bin]) / (ages_[bin + 1] - ages_[bin]);
        const double* cell = values_ + records_[id].reuse_class * ages_.size() + bin;
        return {cell[0] * (1 - fraction) + cell[1] * fraction, time, id};
    }

    Id pop_ranked() {
        if (!follows_lru && is_candidate(exposed_)) {
            ranked_.push_back(rank(exposed_));
            std::push_heap(ranked_.begin(), ranked_.end(), std::greater<>());
        }
        while (!ranked_.empty()) {
            std::pop_heap(ranked_.begin(), ranked_.end(), std::greater<>());
            Rank lowest = ranked_.back();
            ranked_.pop_back();
            if (std::get<0>(lowest) == INFINITY) break;  // An older block may be outside the sample.
            if (is_candidate(std::get<Id>(lowest))) return std::get<Id>(lowest);
        }
        return kNone;
    }

    // Returns the least recently released block without an evictable child. One that has any moves to the back of the queue,
    // keeps its time, and so follows right after its last child.
    Id find_oldest() {
        const Record& parent = records_[exposed_];
        bool was_passed = parent.is_evictable && parent.queued_at < records_[queue_.first].queued_at;
        if (was_passed && !has_evictable_child(exposed_)) return exposed_;
        // If all blocks have such a child, their keys form a cycle.
        for (size_t num_passed = 0; num_passed < queue_.size && has_evictable_child(queue_.first); ++num_passed)
            queue_.push(links_, queue_.pop(links_));
        return queue_.first;
    }

    bool has_evictable_child(Id id) const {
        Id child = tree_.get_first_child(id);
        while (child && !records_[child].is_evictable) child = tree_.get_next_sibling(child);
        return child;
    }

    Column<uint32_t> visits_;  // the low half of each block's latest visit, or 0 before its first
    VisitTable removed_;
    std::vector<double> ages_;  // the start of each bin
    const double* values_;      // the model's table, by class and bin
    size_t num_classes_;
    Queue queue_;       // by time of release
    Ids unclassified_;  // children first
    std::vector<Rank> ranked_;
    Id exposed_ = kNone;  // the parent of the latest victim
    Id cut_ = kNone;      // the same, if both were in one run
};

}  // namespace kvferry::pool
