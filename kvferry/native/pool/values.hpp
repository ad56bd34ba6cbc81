// Finds values, the byte strings that clients store in a chain of blocks. kvstore/pool/values.py documents the operation,
// and kvstore/value_heads.py the stored format.
#pragma once

#include "pool/table.hpp"
#include "prompts/hashing.hpp"

namespace kvferry::pool {

// The codes of kvstore/value_batches.py.
constexpr int64_t kMissing = -1;
constexpr int64_t kDeferred = -2;
constexpr int64_t kKept = -4;

struct ValueHeader {
    static constexpr char kMagic[] = "kvfval01";

    bool is_valid() const { return !memcmp(magic, kMagic, sizeof magic); }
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

// Hashes messages into keys, several at a time where that is faster.
class KeyHasher {
public:
    // Adds the message that is the concatenation of both arguments. It must not be empty.
    void add(std::string_view start, std::string_view rest) {
        const size_t size = start.size() + rest.size();
        if (size > sizeof(Hash::Block)) {
            flush();
            std::string message = std::string(start).append(rest).append(sizeof(Hash::Block), '\0');
            Hash::hash(reinterpret_cast<const uint8_t*>(message.data()), size, reinterpret_cast<uint8_t*>(&keys_.emplace_back()));
            return;
        }
        messages_[num_pending_] = {};
        char* message = reinterpret_cast<char*>(messages_[num_pending_].data());
        std::copy(rest.begin(), rest.end(), std::copy(start.begin(), start.end(), message));
        sizes_[num_pending_] = size;
        if (++num_pending_ < Hash::kLanes) return;
        keys_.resize(keys_.size() + Hash::kLanes);
        Hash::hash_short(messages_, sizes_, reinterpret_cast<uint8_t*>(&keys_[keys_.size() - Hash::kLanes]));
        num_pending_ = 0;
    }

    // Returns the keys in the order of their messages.
    Keys finish() {
        flush();
        return std::move(keys_);
    }

private:
    using Hash = hashing::Blake2b;

    void flush() {
        for (size_t index = 0; index < num_pending_; ++index) {
            auto message = reinterpret_cast<const uint8_t*>(messages_[index].data());
            Hash::hash(message, sizes_[index], reinterpret_cast<uint8_t*>(&keys_.emplace_back()));
        }
        num_pending_ = 0;
    }

    Keys keys_;
    Hash::Block messages_[Hash::kLanes];
    uint64_t sizes_[Hash::kLanes];
    size_t num_pending_ = 0;
};

// Hashes the key of a value's block. `index` is 1 for the block after the head.
inline void add_value_block(KeyHasher& hasher, const Key& head, const Key& nonce, uint32_t index) {
    const Key root[] = {head, nonce};
    hasher.add({reinterpret_cast<const char*>(root), sizeof root}, {reinterpret_cast<const char*>(&index), sizeof index});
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
        std::vector<Value> values;
        KeyHasher hasher;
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
            num_blocks += length;
            if (!values.empty() && num_blocks > max_blocks) continue;
            if (header.stamp < min_stamp || is_changed(head, header, logs)) found.suspects.push_back(head);
            if (length > 1) add_value_block(hasher, head, header.nonce, 1);
            values.push_back({index, ids[index], length, header.nbytes, header.nonce});
        }
        const Keys second_keys = hasher.finish();
        const Key* second = second_keys.data();
        for (const Value& value : values) {
            if (append_chain(value, value.length > 1 ? second++ : nullptr, found)) found.sizes[value.index] = value.nbytes;
            else found.partial.push_back(heads[value.index]);
        }
        return found;
    }

private:
    struct Value {
        size_t index;  // in the request
        Id head;
        size_t length;  // in blocks
        uint64_t nbytes;
        Key nonce;
    };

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

    // Returns the value's block after `id`, which has the given `index`, or kNone.
    Id find_next(const Value& value, Id id, uint32_t index) const {
        // Unlike the head, which all puts to a key share, the later blocks have only children of their own put.
        if (table_.tree.count_children(id) == 1) return table_.tree.get_first_child(id);
        KeyHasher hasher;
        add_value_block(hasher, table_.tree.get_key(value.head), value.nonce, index);
        return table_.tree.find(hasher.finish()[0]);
    }

    // Adds a value's blocks to `found`, unless one is missing. `second` is the key after the head, if there is one.
    bool append_chain(const Value& value, const Key* second, FoundValues& found) const {
        const size_t start = found.ids.size();
        Id id = value.head;
        for (size_t index = 1; id; ++index) {
            found.ids.push_back(id);
            found.keys.push_back(table_.tree.get_key(id));
            if (index == value.length) {
                found.ends.push_back(found.ids.size());
                return true;
            }
            id = index == 1 ? table_.tree.find(*second, id) : find_next(value, id, index);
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
