// Finds values, the byte strings that clients store in a chain of blocks. kvstore/pool/values.py documents the operation,
// and kvstore/value_heads.py the stored format.
#pragma once

#include "pool/table.hpp"
#include "prompts/hashing.hpp"

namespace kvferry::pool {

// The codes of kvstore/value_batches.py.
constexpr int64_t kMissing = -1;
constexpr int64_t kDeferred = -2;

struct ValueHeader {
    bool is_valid() const { return !memcmp(magic, "kvfval01", sizeof magic); }
    bool has_alias() const { return alias.low || alias.high; }

    char magic[8];
    uint64_t nbytes;
    Key nonce;
    uint64_t stamp;
    Key alias;
    uint64_t flags;
};
static_assert(sizeof(ValueHeader) == 64);

// Reads a ChangeLog of kvstore/order/changes.py in place.
struct ChangeLog {
    struct Entry {
        Key head;
        int64_t stamp;
        int64_t origin;
        int64_t previous;
    };

    const int64_t& find_bucket(const Key& head) const {
        int64_t rest = static_cast<int64_t>(head.low) % capacity;
        return buckets[rest < 0 ? rest + capacity : rest];
    }

    // Returns the stamp of the value's latest change, or 0.
    uint64_t find(const Key& head) const {
        for (int64_t position = find_bucket(head); position > 0 && position >= end - capacity;) {
            const Entry& entry = entries[position % capacity];
            if (entry.head == head) return entry.stamp;
            position = entry.previous;
        }
        return 0;
    }

    const Entry* entries;
    const int64_t* buckets;
    int64_t capacity;
    int64_t end;
};
using ChangeLogs = std::vector<ChangeLog>;

inline uint64_t find_change(const ChangeLogs& logs, const Key& head) {
    uint64_t latest = 0;
    for (const ChangeLog& log : logs) latest = std::max(latest, log.find(head));
    return latest;
}

// Returns the key of a value's block. `index` is 1 for the block after the head.
inline Key hash_value_block(const Key& head, const Key& nonce, uint32_t index) {
    uint8_t message[128] = {};
    memcpy(message, &head, sizeof head);
    memcpy(message + sizeof head, &nonce, sizeof nonce);
    memcpy(message + sizeof head + sizeof nonce, &index, sizeof index);
    Key key;
    hashing::Blake2b::hash(message, sizeof head + sizeof nonce + sizeof index, reinterpret_cast<uint8_t*>(&key));
    return key;
}

struct FoundValues {
    std::vector<int64_t> sizes;
    Keys absent;
    Keys partial;
    Keys suspects;
    // The blocks of the whole values, and the index at which each value ends.
    Ids ids;
    Keys keys;
    std::vector<size_t> ends;
};

class ValueFinder {
public:
    // `memory` must cover the table's usable blocks, each of which must have room for a header.
    ValueFinder(const Table& table, const uint8_t* memory, size_t block_bytes)
        : table_(table), memory_(memory), block_bytes_(block_bytes) {}

    // Returns nothing if a head's block does not start a value. `skipped` must be sorted.
    std::optional<FoundValues> find(const Keys& heads, size_t max_blocks, uint64_t min_stamp, const ChangeLogs& logs,
                                    const Keys& skipped) const {
        FoundValues found;
        found.sizes.assign(heads.size(), kDeferred);
        const Ids ids = find_heads(heads, logs);
        size_t num_blocks = 0;
        for (size_t index = 0; index < heads.size(); ++index) {
            const Key& head = heads[index];
            if (!ids[index]) {
                found.sizes[index] = kMissing;
                found.absent.push_back(head);
                continue;
            }
            if (num_blocks > max_blocks || std::binary_search(skipped.begin(), skipped.end(), head)) continue;
            ValueHeader header;
            memcpy(&header, get_block(ids[index]), sizeof header);
            if (!header.is_valid()) return std::nullopt;
            const size_t length = count_blocks(header);
            const bool is_first = !num_blocks;
            num_blocks += length;
            if (!is_first && num_blocks > max_blocks) continue;
            if (header.stamp < min_stamp || is_changed(head, header, logs)) found.suspects.push_back(head);
            if (append_chain(ids[index], header, length, found)) found.sizes[index] = header.nbytes;
            else found.partial.push_back(head);
        }
        return found;
    }

private:
    const uint8_t* get_block(Id id) const { return memory_ + size_t{id - 1} * block_bytes_; }

    // A size that exceeds the pool counts as one more block than that has, so that sums cannot overflow.
    size_t count_blocks(const ValueHeader& header) const {
        if (header.nbytes / block_bytes_ > table_.capacity) return size_t{table_.capacity} + 1;
        return (sizeof header + header.nbytes + block_bytes_ - 1) / block_bytes_;
    }

    static bool is_changed(const Key& head, const ValueHeader& header, const ChangeLogs& logs) {
        return header.stamp < find_change(logs, head) || (header.has_alias() && header.stamp < find_change(logs, header.alias));
    }

    Ids find_heads(const Keys& heads, const ChangeLogs& logs) const {
        for (const Key& head : heads) table_.tree.prefetch(head);
        Ids ids;
        ids.reserve(heads.size());
        for (const Key& head : heads) {
            ids.push_back(table_.tree.find(head));
            if (!ids.back()) continue;
            __builtin_prefetch(get_block(ids.back()));
            for (const ChangeLog& log : logs) __builtin_prefetch(&log.find_bucket(head));
        }
        return ids;
    }

    // Adds a value's blocks to `found`, unless one is missing.
    bool append_chain(Id head, const ValueHeader& header, size_t length, FoundValues& found) const {
        const Tree& tree = table_.tree;
        const size_t start = found.ids.size();
        Id id = head;
        for (size_t index = 1; id; ++index) {
            found.ids.push_back(id);
            found.keys.push_back(tree.get_key(id));
            if (index == length) {
                found.ends.push_back(found.ids.size());
                return true;
            }
            // All puts to a key share the head, so its child may be of another put. The later keys belong to one put alone.
            const bool has_own_child = index > 1 && tree.count_children(id) == 1;
            id = has_own_child ? tree.get_first_child(id) : tree.find(hash_value_block(tree.get_key(head), header.nonce, index), id);
        }
        found.ids.resize(start);
        found.keys.resize(start);
        return false;
    }

    const Table& table_;
    const uint8_t* memory_;
    size_t block_bytes_;
};

}  // namespace kvferry::pool
