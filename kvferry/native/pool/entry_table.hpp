// The embedded directory's set of (block key, tag) pairs. kvstore/directory/entry_table.py documents it.
#pragma once

#include <algorithm>
#include <bitset>

#include "pool/keys.hpp"

namespace kvferry::pool {

using NodeTag = uint16_t;

class EntryTable {
public:
    explicit EntryTable(size_t num_buckets) : num_buckets_(num_buckets) {}

    // Returns false if the key had the tag already.
    bool add(const Key& key, NodeTag tag) {
        buckets_.resize(num_buckets_);
        const auto [number, first] = locate(key);
        Bucket& bucket = buckets_[number];
        // Doubling would waste a quarter of the memory on average.
        if (bucket.size() == bucket.capacity()) bucket.reserve(bucket.size() + bucket.size() / 16 + 4);
        auto at = std::lower_bound(bucket.begin(), bucket.end(), first + tag);
        if (at != bucket.end() && *at == first + tag) return false;
        bucket.insert(at, first + tag);
        return true;
    }

    // Returns false if the key did not have the tag.
    bool remove(const Key& key, NodeTag tag) {
        if (buckets_.empty()) return false;
        const auto [number, first] = locate(key);
        Bucket& bucket = buckets_[number];
        auto at = std::lower_bound(bucket.begin(), bucket.end(), first + tag);
        if (at == bucket.end() || *at != first + tag) return false;
        bucket.erase(at);
        shrink(bucket);
        return true;
    }

    // Replaces `tags` with those of the key, in ascending order.
    void find(const Key& key, std::vector<NodeTag>& tags) const {
        tags.clear();
        if (buckets_.empty()) return;
        const auto [number, first] = locate(key);
        const Bucket& bucket = buckets_[number];
        auto at = std::lower_bound(bucket.begin(), bucket.end(), first);
        for (; at != bucket.end() && (*at & ~kTagMask) == first; ++at) tags.push_back(*at & kTagMask);
    }

    // Removes the tags from the next `max_entries` or so, and returns how often each was found.
    std::map<NodeTag, size_t> sweep(const std::vector<NodeTag>& tags, size_t max_entries) {
        std::bitset<kTagMask + 1> is_swept;
        for (NodeTag tag : tags) is_swept.set(tag);
        std::map<NodeTag, size_t> counts;
        auto take = [&](uint64_t entry) { return is_swept[entry & kTagMask] && ++counts[entry & kTagMask]; };
        if (num_swept_ == buckets_.size()) num_swept_ = 0;
        for (size_t num_checked = 0; num_swept_ < buckets_.size() && num_checked < max_entries; ++num_swept_) {
            Bucket& bucket = buckets_[num_swept_];
            num_checked += bucket.size();
            bucket.erase(std::remove_if(bucket.begin(), bucket.end(), take), bucket.end());
            shrink(bucket);
        }
        return counts;
    }

    std::map<NodeTag, size_t> count_by_tag() const {
        std::map<NodeTag, size_t> counts;
        for (const Bucket& bucket : buckets_)
            for (uint64_t entry : bucket) ++counts[entry & kTagMask];
        return counts;
    }

    size_t count_bytes() const {
        size_t nbytes = buckets_.capacity() * sizeof(Bucket);
        for (const Bucket& bucket : buckets_) nbytes += bucket.capacity() * sizeof(uint64_t);
        return nbytes;
    }

private:
    using Bucket = std::vector<uint64_t>;

    static constexpr uint64_t kTagMask = 0xffff;
    static constexpr uint64_t kSeed = 1;  // It is fixed, so that a simulation's sweeps are reproducible.

    // Returns the key's bucket, and its entry with tag 0.
    std::pair<size_t, uint64_t> locate(const Key& key) const {
        const uint64_t hashed = hash(key, kSeed);
        return {(hashed & kTagMask) % num_buckets_, hashed & ~kTagMask};
    }

    static void shrink(Bucket& bucket) {
        if (bucket.size() < bucket.capacity() / 2) bucket.shrink_to_fit();
    }

    const size_t num_buckets_;
    std::vector<Bucket> buckets_;  // It is empty until the first entry, because many directories never get one.
    size_t num_swept_ = 0;         // The buckets that the current pass has visited.
};

}  // namespace kvferry::pool
