// An ordered map of keys, documented in kvstore/pool/key_map.py. It grows by linear hashing: an insertion splits one bucket.
#pragma once

#include <deque>
#include <memory>
#include <utility>

#include "pool/columns.hpp"
#include "pool/keys.hpp"

namespace kvferry::pool {

class KeyMap {
public:
    explicit KeyMap(size_t value_bytes) : value_bytes_(value_bytes), entries_{sizeof(Entry) + (value_bytes + 3) / 4 * 4} {}
    KeyMap(const KeyMap&) = delete;

    size_t size() const { return order_.size; }

    // Returns the key's entry, or kNone.
    Id find(const Key& key) { return find_link(key); }

    // Returns the key's entry, which is appended if it is new.
    Id insert(const Key& key) {
        Id& link = find_link(key);
        if (link) return link;
        Id id = unused_.size ? unused_.pop(entries_) : entries_.append();
        link = id;
        entries_.get(id).key = key;
        entries_.get(id).next_in_bucket = kNone;
        order_.push(entries_, id);
        if (size() > buckets_.size()) split_bucket();
        return id;
    }

    // Inserts the keys or makes them the newest, and returns their entries.
    Ids append_all(const Keys& keys) {
        Ids ids;
        Id guess = kNone;  // Keys usually return in the same order, which saves hashing them.
        for (const Key& key : keys) {
            Id id = guess && entries_.get(guess).key == key ? guess : insert(key);
            guess = entries_[id].next;
            order_.remove(entries_, id);
            order_.push(entries_, id);
            ids.push_back(id);
        }
        return ids;
    }

    void remove(Id id) {
        find_link(entries_.get(id).key) = entries_.get(id).next_in_bucket;
        order_.remove(entries_, id);
        unused_.push(entries_, id);
        irregular_values_.erase(id);
    }

    void trim(size_t max_keys) {
        while (size() > max_keys) remove(order_.first);
    }

    std::string_view get_value(Id id) {
        auto found = irregular_values_.find(id);
        if (found != irregular_values_.end()) return found->second;
        return {entries_.locate(id) + sizeof(Entry), value_bytes_};
    }

    void set_value(Id id, std::string_view value) {
        if (value.size() != value_bytes_) {
            irregular_values_[id] = value;
            return;
        }
        if (!irregular_values_.empty()) irregular_values_.erase(id);
        value.copy(entries_.locate(id) + sizeof(Entry), value_bytes_);
    }

    Keys list(size_t max_keys, bool from_newest) {
        Keys keys;
        Id id = from_newest ? order_.last : order_.first;
        while (id && keys.size() < max_keys) {
            keys.push_back(entries_.get(id).key);
            id = from_newest ? entries_[id].previous : entries_[id].next;
        }
        return keys;
    }

private:
    // Its value follows it.
    struct Entry {
        Key key;
        Links links;
        Id next_in_bucket;
    };

    struct Entries {
        static constexpr size_t kPerChunk = 1024;

        char* locate(Id id) { return chunks[id / kPerChunk].get() + id % kPerChunk * stride; }
        Entry& get(Id id) { return *reinterpret_cast<Entry*>(locate(id)); }
        Links& operator[](Id id) { return get(id).links; }

        Id append() {
            if ((last + 1) / kPerChunk == chunks.size()) chunks.emplace_back(new char[kPerChunk * stride]);
            return ++last;
        }

        size_t stride;
        std::vector<std::unique_ptr<char[]>> chunks;
        Id last = kNone;
    };

    Id& find_bucket(const Key& key) {
        size_t bucket = hash(key) & (2 * half_ - 1);
        return buckets_[bucket < buckets_.size() ? bucket : bucket - half_];
    }

    // Returns the link to the key's entry, or the empty one at the end of its bucket.
    Id& find_link(const Key& key) {
        Id* link = &find_bucket(key);
        while (*link && !(entries_.get(*link).key == key)) link = &entries_.get(*link).next_in_bucket;
        return *link;
    }

    void split_bucket() {
        if (buckets_.size() == 2 * half_) half_ *= 2;
        buckets_.push_back(kNone);
        Id id = std::exchange(buckets_[buckets_.size() - 1 - half_], kNone);
        while (id) {
            Entry& entry = entries_.get(id);
            Id next = entry.next_in_bucket;
            entry.next_in_bucket = std::exchange(find_bucket(entry.key), id);
            id = next;
        }
    }

    size_t value_bytes_;
    Entries entries_;
    std::deque<Id> buckets_{kNone};
    size_t half_ = 1;  // A power of two. There are between this many buckets and twice as many.
    Queue order_;
    Queue unused_;
    std::map<Id, std::string> irregular_values_;  // those of another size
};

}  // namespace kvferry::pool
