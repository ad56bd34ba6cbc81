// Maps recently removed keys to the number of their latest visit (kvstore/eviction/adaptive/history.py).
//
// The table has a fixed size and stores 32 bits of each key's hash. A full bucket drops its oldest visit, and one lookup in 500
// million finds the visit of another key. Either can only make an eviction less wise.
#pragma once

#include "pool/columns.hpp"
#include "pool/keys.hpp"

namespace kvferry::pool {

class VisitTable {
public:
    explicit VisitTable(size_t max_keys) : num_buckets_(max_keys / kWays + 1), buckets_(num_buckets_) {}

    void prefetch(const Key& key) const { __builtin_prefetch(&get_bucket(hash(key, kSeed))); }

    // Returns 0 for an unknown key.
    uint64_t find(const Key& key) const {
        if (is_empty_) return 0;  // Reading would fault in a page for each key.
        uint64_t hashed = hash(key, kSeed);
        const Bucket& bucket = get_bucket(hashed);
        size_t way = find_way(bucket, hashed);
        return way < kWays ? widen(bucket.visits[way]) : 0;
    }

    // Returns the visit that has this low half.
    uint64_t widen(uint32_t visit) const { return latest - (static_cast<uint32_t>(latest) - visit); }

    void put(const Key& key, uint32_t visit) {
        uint64_t hashed = hash(key, kSeed);
        Bucket& bucket = get_bucket(hashed);
        size_t way = find_way(bucket, hashed);
        if (way == kWays) {
            way = 0;
            for (size_t other = 1; other < kWays; ++other)
                if (get_age(bucket, other) > get_age(bucket, way)) way = other;
        }
        bucket.tags[way] = hashed >> 32;
        bucket.visits[way] = visit;
        is_empty_ = false;
    }

    uint64_t latest = 0;  // the highest visit so far

private:
    static constexpr size_t kWays = 8;
    static constexpr uint64_t kSeed = 0x243f6a8885a308d3;  // Fixed, so that replays repeat. Collisions cost no time here.

    struct Bucket {
        uint32_t tags[kWays];
        uint32_t visits[kWays];  // the low halves
    };

    Bucket& get_bucket(uint64_t hashed) const { return buckets_[reduce(hashed, num_buckets_)]; }
    uint32_t get_age(const Bucket& bucket, size_t way) const { return static_cast<uint32_t>(latest) - bucket.visits[way]; }

    // Returns kWays if no tag matches. An early exit would be mispredicted for most keys.
    static size_t find_way(const Bucket& bucket, uint64_t hashed) {
        unsigned matches = 1 << kWays;
        for (size_t way = 0; way < kWays; ++way) matches |= unsigned{bucket.tags[way] == hashed >> 32} << way;
        return __builtin_ctz(matches);
    }

    size_t num_buckets_;
    Column<Bucket> buckets_;
    bool is_empty_ = true;
};

}  // namespace kvferry::pool
