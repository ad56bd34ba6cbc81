// The prefix tree of a pool's stored blocks, and its index by key.
//
// Nodes up to the pool's capacity are blocks. The others are placeholders for keys that have children but are not stored.
// The index grows by linear hashing, a bucket with each key until it has one for each block. So a new pool touches few pages, and
// no call rehashes more than one bucket.
#pragma once

#include <numeric>
#include <utility>

#include "pool/columns.hpp"
#include "pool/keys.hpp"

namespace kvferry::pool {

class Tree {
public:
    explicit Tree(Id size)
        : size_(size), nodes_(2 * size_t{size} + 2), buckets_(size), leaves_(size / 64 + 1), last_placeholder_(size) {}

    bool is_block(Id node) const { return node && node <= size_; }
    bool is_leaf(Id block) const { return leaves_[block / 64] >> (block % 64) & 1; }
    const Key& get_key(Id node) const { return nodes_[node].key; }
    Id get_parent(Id node) const { return nodes_[node].parent; }
    Id get_stored_parent(Id node) const { return is_block(get_parent(node)) ? get_parent(node) : kNone; }
    uint32_t count_children(Id node) const { return nodes_[node].num_children; }
    // Children are listed newest first.
    Id get_first_child(Id node) const { return nodes_[node].first_child; }
    Id get_next_sibling(Id node) const { return nodes_[node].siblings.next; }

    void prefetch(const Key& key) const { __builtin_prefetch(&find_bucket(key)); }
    Id find_node(const Key& key) const { return find_link(key); }

    // Returns the block that has `key`, or kNone. Passing its likely parent saves the hash lookup.
    Id find(const Key& key, Id likely_parent = kNone) const {
        Id child = get_first_child(likely_parent);
        if (child && get_key(child) == key) return child;
        Id node = find_node(key);
        return is_block(node) ? node : kNone;
    }

    // Stores a block under a key that no other block has.
    void add(Id block, const Key& key) {
        Id& link = find_link(key);
        Id placeholder = std::exchange(link, block);
        nodes_[block] = {key};
        if (placeholder) {
            inherit(block, placeholder);
            unused_placeholders_.push_back(placeholder);
        }
        set_leaf(block, !placeholder);
        if (num_buckets_ < size_) split_bucket();
    }

    // Links a stored block that has no parent yet.
    void set_parent(Id block, const Key& key) {
        Id& link = find_link(key);
        if (!link) link = create_placeholder(key);
        Id parent = link;
        Id sibling = std::exchange(nodes_[parent].first_child, block);
        ++nodes_[parent].num_children;
        nodes_[block].parent = parent;
        nodes_[block].siblings = {kNone, sibling};
        if (sibling) nodes_[sibling].siblings.previous = block;
        if (is_block(parent)) set_leaf(parent, false);
    }

    void remove(Id block) {
        if (get_parent(block)) unlink_from_parent(block);
        Id& link = find_link(get_key(block));
        if (get_first_child(block)) {
            link = create_placeholder(get_key(block));
            inherit(link, block);
        } else {
            link = nodes_[block].next_in_bucket;
        }
        nodes_[block] = {};
        set_leaf(block, false);
    }

    // Calls `visit` on leaves from all over the pool until it returns false. The next call continues where this one stopped.
    template <typename Visit>
    void sample_leaves(Visit visit) {
        size_t num_words = size_ / 64 + 1;
        size_t stride = num_words * 0.618;  // The golden ratio spreads any number of steps evenly.
        while (std::gcd(stride, num_words) != 1) ++stride;
        for (size_t step = 0; step < num_words; ++step) {
            sampled_word_ += stride;
            if (sampled_word_ >= num_words) sampled_word_ -= num_words;
            for (uint64_t bits = leaves_[sampled_word_]; bits; bits &= bits - 1)
                if (!visit(static_cast<Id>(64 * sampled_word_ + __builtin_ctzll(bits)))) return;
        }
    }

    void check_invariants(Id block, bool is_stored) const {
        check(is_leaf(block) == (is_stored && !get_first_child(block)), "leaves must have no children");
        if (!is_stored) return check(!get_parent(block) && !get_first_child(block), "only stored blocks may have links");
        check(find(get_key(block)) == block, "each key must map to its block");
        uint32_t num_children = 0;
        for (Id child = get_first_child(block); child; child = get_next_sibling(child)) {
            check(get_parent(child) == block, "child links must match the parent links");
            ++num_children;
        }
        check(num_children == count_children(block), "a parent must count its children");
        if (Id parent = get_parent(block)) {
            Id before = nodes_[block].siblings.previous;
            check((before ? get_next_sibling(before) : get_first_child(parent)) == block, "a parent must list its children");
            check(find_node(get_key(parent)) == parent, "each parent must be indexed");
        }
    }

private:
    static constexpr size_t kPrefetchedSplits = 8;

    struct Node {
        Key key;
        Id next_in_bucket;
        Id parent;
        Id first_child;
        uint32_t num_children;
        Links siblings;
    };

    Id& find_bucket(const Key& key) const {
        size_t bucket = hash(key) & (2 * half_ - 1);
        return buckets_[bucket < num_buckets_ ? bucket : bucket - half_];
    }

    void split_bucket() {
        if (num_buckets_ == 2 * half_) half_ *= 2;
        size_t split = num_buckets_++ - half_;
        if (split + kPrefetchedSplits < half_) __builtin_prefetch(&nodes_[buckets_[split + kPrefetchedSplits]]);
        Id node = std::exchange(buckets_[split], kNone);
        while (node) {
            Id next = nodes_[node].next_in_bucket;
            nodes_[node].next_in_bucket = std::exchange(find_bucket(get_key(node)), node);
            node = next;
        }
    }

    // Returns the link to the key's node, or the empty one at the end of its bucket.
    Id& find_link(const Key& key) const {
        Id* link = &find_bucket(key);
        while (*link && !(get_key(*link) == key)) link = &nodes_[*link].next_in_bucket;
        return *link;
    }

    void set_leaf(Id block, bool value) {
        if (is_leaf(block) != value) leaves_[block / 64] ^= uint64_t{1} << (block % 64);
    }

    Id create_placeholder(const Key& key) {
        if (unused_placeholders_.empty()) unused_placeholders_.push_back(++last_placeholder_);
        Id node = unused_placeholders_.back();
        unused_placeholders_.pop_back();
        nodes_[node] = {key};
        return node;
    }

    // Gives a node the children and the successor in the bucket of another node with the same key.
    void inherit(Id node, Id from) {
        nodes_[node].next_in_bucket = nodes_[from].next_in_bucket;
        nodes_[node].first_child = std::exchange(nodes_[from].first_child, kNone);
        nodes_[node].num_children = std::exchange(nodes_[from].num_children, 0);
        for (Id child = get_first_child(node); child; child = get_next_sibling(child)) nodes_[child].parent = node;
    }

    void unlink_from_parent(Id block) {
        Id parent = get_parent(block);
        Links own = nodes_[block].siblings;
        (own.previous ? nodes_[own.previous].siblings.next : nodes_[parent].first_child) = own.next;
        if (own.next) nodes_[own.next].siblings.previous = own.previous;
        if (--nodes_[parent].num_children) return;
        if (is_block(parent)) return set_leaf(parent, true);
        find_link(get_key(parent)) = nodes_[parent].next_in_bucket;
        unused_placeholders_.push_back(parent);
    }

    Id size_;
    Column<Node> nodes_;
    Column<Id> buckets_;
    size_t num_buckets_ = 1;
    size_t half_ = 1;          // A power of two. There are between this many buckets and twice as many.
    Column<uint64_t> leaves_;  // a bit per block
    Id last_placeholder_;
    Ids unused_placeholders_;
    size_t sampled_word_ = 0;
};

}  // namespace kvferry::pool
