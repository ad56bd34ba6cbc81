// The per-block state that a table shares with its eviction policy.
#pragma once

#include "pool/tree.hpp"

namespace kvferry::pool {

enum State : uint8_t { kFree, kOwned, kLeased, kQuarantined };
enum Pin : uint8_t { kUnpinned, kSoft, kHard };

// Block in kvstore/holds.py documents most fields.
struct Record {
    State state() const {
        if (!holders) return kFree;
        if (holders == quarantined) return kQuarantined;
        return holders == 1 && has_writer ? kOwned : kLeased;
    }

    double stored_at;
    double used_at;
    double queued_at;  // on the policy's own clock
    uint64_t let_go;
    uint32_t holders;
    uint32_t quarantined;
    uint32_t place;
    uint32_t hits;
    uint32_t space;  // its number in Namespaces
    uint16_t reuse_class;
    uint8_t uses : 2;
    uint8_t pin : 2;
    bool has_writer : 1;
    bool is_stored : 1;
    bool is_evictable : 1;  // The policy has it.
    bool is_retained : 1;   // It has a retention deadline.
    bool is_sampled : 1;    // The hit predictor follows it.
    bool is_watched : 1;    // Python is told of its removal.
    bool is_marked : 1;     // Set only within one call.
};
static_assert(sizeof(Record) == 56);

struct Blocks {
    explicit Blocks(Id max_blocks) : capacity(max_blocks), records(capacity + 1), links(capacity + 1), tree(capacity) {}

    Id capacity;
    Id size = 0;  // the number of usable blocks, which grows up to the capacity
    Column<Record> records;
    Column<Links> links;  // A block is in at most one of: the free runs, the policy, the retention queue and a pin queue.
    Tree tree;
};

}  // namespace kvferry::pool
