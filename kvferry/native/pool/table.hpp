// The state of all blocks of one pool. kvstore/pool/table.py documents the operations, and kvstore/pool/native drives them.
// It is not thread-safe: every call holds the GIL.
#pragma once

#include <optional>

#include "pool/free_runs.hpp"
#include "pool/journal.hpp"
#include "pool/policies.hpp"
#include "pool/retention.hpp"

namespace kvferry::pool {

// A block of a hold that was sealed under a key which another block had.
struct Duplicate {
    Key key;
    std::optional<Key> child;
};

class Table : public Blocks {
public:
    // No block is usable until grow() is called.
    Table(Id capacity, size_t max_events, uint32_t max_sampled_crc);
    ~Table();

    void grow(Id num_usable);

    size_t num_protected() const { return retention.size() + pinned[kSoft].size + pinned[kHard].size; }

    // Lookups (walks.cpp).
    Ids find_prefix(const Keys& keys) const;
    bool is_distinct(const Keys& keys, const Ids& prefix);
    // These two include the stored blocks of `keys`, and list parents before children.
    Ids find_descendants(const Keys& keys);
    Ids find_ancestors(const Ids& ids, bool only_whole);
    // Returns stored blocks of `keys` and their descendants, each after all of its children, until `max_cached` are not held.
    Ids find_deepest(const Keys& keys, size_t max_cached);
    // Returns the pinned blocks up to each of `ends` that neither `needed` nor another pinned block needs, children first.
    Ids find_unneeded_pins(const Ids& ends, Ids needed);
    // Returns the cached blocks without a cached child, most recently released first.
    Ids find_newest_ends(size_t max_ends);
    // Returns up to `max_leaves` leaves from all over the pool, least recently released first.
    Ids sample_oldest_leaves(size_t max_leaves);

    // Holds.
    void share(const Ids& ids, size_t num_held, bool counts_hit);
    void move_to(const Ids& ids, uint32_t space);
    void assign(const Ids& ids, uint32_t space);
    void store(Id id, const Key& key, const std::optional<Key>& parent, uint32_t place);
    void add_quarantined(const Ids& ids, int change);
    void release(const Ids& ids, size_t num_shared, const std::map<size_t, Duplicate>& duplicates, double until, double now);

    // The cache. Lists have children before parents.
    void set_quotas(const std::vector<std::string>& tenants);
    void set_pin(const Ids& ids, Pin pin, double now);
    void end_retention(double now, size_t max_blocks);
    void make_room(size_t count, size_t num_spare);
    void expire(double now);
    void enforce_quota(Tenant& tenant, int64_t max_blocks);
    size_t evict_from(const Keys& keys, Change why);
    // Removes blocks from the tree. Those that are held become empty when they are released.
    void remove(const Ids& ids, Change why);

    // Throws std::logic_error unless the queues, counts and links match the records.
    void check_invariants();

    uint32_t max_sampled_crc;  // The hit predictor follows the keys whose CRC is at most this.
    std::unique_ptr<Policy> policy;
    FreeRuns empty;
    IdSet unzeroed;        // the blocks without a key that are held, or have been since they were last zeroed
    Id last_used = kNone;  // No later block has ever been held, so scans can stop here.
    Journal journal;
    Namespaces namespaces;
    Retention retention;
    std::array<Queue, 3> pinned;     // the cached blocks, by Pin
    std::array<size_t, 4> counts{};  // by State
    size_t num_stored = 0;
    size_t num_evictable = 0;
    size_t num_hard_pins = 0;

    // What Python has yet to follow.
    Ids newly_sampled;     // sampled blocks that have become evictable
    Keys unsampled;        // sampled keys that are protected, or were removed for another reason than room
    Keys removed_watched;

private:
    template <typename Update>
    void update_state(Record& record, Update update) {
        --counts[record.state()];
        update();
        ++counts[record.state()];
    }

    void unmark(const Ids& ids);
    void count_hit(Record& record);
    void credit_original(Id copy, const Duplicate& duplicate, double until, Ids& cached);
    void enqueue(const Ids& ids, double now);
    void make_evictable(const Ids& ids, double now);
    void dequeue(Id id);
    void leave_policy(Id id);
    Id evict_next(Change why);
    void erase(Id id, Change why);
    void free_blocks(Ids ids);

    Column<Links> quota_links_;
    bool has_quotas_ = false;
    uint64_t num_releases_ = 0;
};

}  // namespace kvferry::pool
