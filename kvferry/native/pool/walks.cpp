// The operations of Table that only read blocks. An engine may supply keys that form a cycle, so walks mark what they pass.
#include "pool/table.hpp"

namespace kvferry::pool {

Ids Table::find_prefix(const Keys& keys) const {
    Ids found;
    found.reserve(keys.size());
    Id id = kNone;
    for (const Key& key : keys) {
        // Most blocks follow their parent in the pool. Unlike a link, that guess lets the CPU read ahead.
        bool is_next = id && id < size && tree.get_parent(id + 1) == id && tree.get_key(id + 1) == key;
        id = is_next ? id + 1 : tree.find(key, id);
        if (!id) break;
        found.push_back(id);
    }
    return found;
}

bool Table::is_distinct(const Keys& keys, const Ids& prefix) {
    bool has_repeat = false;
    for (Id id : prefix) {
        has_repeat |= records[id].is_marked;
        records[id].is_marked = true;
    }
    Keys rest(keys.begin() + prefix.size(), keys.end());
    if (!prefix.empty())
        for (const Key& key : rest) has_repeat |= records[tree.find(key)].is_marked;
    unmark(prefix);
    std::sort(rest.begin(), rest.end());
    return !has_repeat && std::adjacent_find(rest.begin(), rest.end()) == rest.end();
}

Ids Table::find_descendants(const Keys& keys) {
    Ids found;  // Children before parents, until it is reversed.
    Ids pending;
    for (const Key& key : keys) {
        size_t num_before = found.size();
        pending.push_back(tree.find_node(key));
        while (!pending.empty()) {
            Id node = pending.back();
            pending.pop_back();
            if (tree.is_block(node)) {
                if (records[node].is_marked) continue;
                records[node].is_marked = true;
                found.push_back(node);
            }
            size_t num_pending = pending.size();
            for (Id child = tree.get_first_child(node); child; child = tree.get_next_sibling(child)) pending.push_back(child);
            std::reverse(pending.begin() + num_pending, pending.end());
        }
        std::reverse(found.begin() + num_before, found.end());
    }
    unmark(found);
    std::reverse(found.begin(), found.end());
    return found;
}

Ids Table::find_deepest(const Keys& keys, size_t max_cached) {
    Ids found;
    Ids path;
    size_t num_cached = 0;
    for (const Key& key : keys) {
        Id next = tree.find_node(key);
        while (num_cached < max_cached && (next || !path.empty())) {
            if (next && !(tree.is_block(next) && records[next].is_marked)) {
                if (tree.is_block(next)) records[next].is_marked = true;
                path.push_back(next);
                next = tree.get_first_child(next);
                continue;
            }
            if (!next) {  // The last node of the path has no more children.
                next = path.back();
                path.pop_back();
                if (tree.is_block(next)) {
                    found.push_back(next);
                    num_cached += !records[next].holders;
                }
            }
            next = path.empty() ? kNone : tree.get_next_sibling(next);
        }
        if (num_cached == max_cached) break;
    }
    for (Id node : path)
        if (tree.is_block(node)) records[node].is_marked = false;
    unmark(found);
    return found;
}

Ids Table::find_ancestors(const Ids& ids, bool only_whole) {
    Ids found;
    Ids chain;
    for (Id node : ids) {
        chain.clear();
        for (; tree.is_block(node) && !records[node].is_marked; node = tree.get_parent(node)) {
            records[node].is_marked = true;
            chain.push_back(node);
        }
        bool is_whole = !node || (tree.is_block(node) && std::find(chain.begin(), chain.end(), node) == chain.end());
        if (is_whole || !only_whole) found.insert(found.end(), chain.rbegin(), chain.rend());
        else unmark(chain);
    }
    unmark(found);
    return found;
}

Ids Table::find_unneeded_pins(const Ids& ends, Ids needed) {
    std::sort(needed.begin(), needed.end());
    auto keeps_pin = [&](Id id) { return records[id].pin && !records[id].is_marked; };
    auto is_needed = [&](Id id) {
        for (Id child = tree.get_first_child(id); child; child = tree.get_next_sibling(child))
            if (keeps_pin(child)) return true;
        return std::binary_search(needed.begin(), needed.end(), id);
    };
    Ids found;
    for (Id id : ends) {
        for (; keeps_pin(id) && !is_needed(id); id = tree.get_stored_parent(id)) {
            records[id].is_marked = true;
            found.push_back(id);
        }
    }
    unmark(found);
    return found;
}

Ids Table::find_newest_ends(size_t max_ends) {
    std::vector<std::pair<uint64_t, Id>> newest;  // a min-heap
    Ids passed;
    tree.sample_leaves([&](Id id) {
        while (records[id].holders) {  // Go up through held blocks.
            id = tree.get_stored_parent(id);
            if (!id || records[id].is_marked) return true;
            records[id].is_marked = true;
            passed.push_back(id);
        }
        if (newest.size() == max_ends && records[id].let_go < newest.front().first) return true;
        for (Id child = tree.get_first_child(id); child; child = tree.get_next_sibling(child))
            if (!records[child].holders) return true;
        newest.emplace_back(records[id].let_go, id);
        std::push_heap(newest.begin(), newest.end(), std::greater<>());
        if (newest.size() > max_ends) {
            std::pop_heap(newest.begin(), newest.end(), std::greater<>());
            newest.pop_back();
        }
        return true;
    });
    unmark(passed);
    std::sort_heap(newest.begin(), newest.end(), std::greater<>());
    Ids ends;
    for (const auto& end : newest) ends.push_back(end.second);
    return ends;
}

Ids Table::sample_oldest_leaves(size_t max_leaves) {
    Ids leaves;
    tree.sample_leaves([&](Id id) {
        leaves.push_back(id);
        return leaves.size() < max_leaves;
    });
    std::sort(leaves.begin(), leaves.end(), [&](Id one, Id other) { return records[one].let_go < records[other].let_go; });
    return leaves;
}

void Table::check_invariants() {
    std::array<size_t, 4> states{};
    std::array<size_t, 3> cached{};  // by Pin
    std::map<const Tenant*, Tenant> usage;
    size_t num_keyed = 0;
    size_t num_hard = 0;
    size_t num_plain = 0;
    for (Id id = 1; id <= size; ++id) {
        const Record& record = records[id];
        bool is_cached = record.is_stored && !record.holders;
        tree.check_invariants(id, record.is_stored);
        check(!record.is_marked, "a walk must clear its marks");
        check(empty.has(id) == (!record.is_stored && !record.holders), "the free list must contain each empty block once");
        check(record.is_stored || !(record.pin || record.uses || record.is_retained), "only stored blocks may have a pin or hits");
        check(record.is_evictable == (is_cached && !record.pin && !record.is_retained), "the policy must have unprotected blocks");
        check(record.is_stored ? !unzeroed.has(id) : !record.holders || unzeroed.has(id), "a written block must await zeroing");
        ++states[record.state()];
        cached[record.pin] += is_cached;
        num_keyed += record.is_stored;
        num_hard += record.pin == kHard;
        num_plain += record.is_evictable;
        Tenant& counted = usage[&namespaces.get_tenant(record.space)];
        counted.num_blocks += !empty.has(id);
        counted.evictable.size += record.is_evictable;
    }
    empty.check_invariants();
    check(states == counts, "the state counts must match the blocks");
    check(num_keyed == num_stored && num_hard == num_hard_pins && num_plain == num_evictable, "totals must match the blocks");
    check(cached[kSoft] == pinned[kSoft].size && cached[kHard] == pinned[kHard].size, "pin queues must hold the pinned blocks");
    check(cached[kUnpinned] == num_evictable + retention.size(), "retention must match");
    for (const auto& [name, tenant] : namespaces.tenants) {
        check(usage[&tenant].num_blocks == tenant.num_blocks, "namespace usage must match the blocks");
        check(tenant.num_blocks || tenant.has_quota || name.empty(), "a tenant without blocks must be forgotten");
        check(!tenant.has_quota || usage[&tenant].evictable.size == tenant.evictable.size, "a quota must list evictable blocks");
    }
}

void Table::unmark(const Ids& ids) {
    for (Id id : ids) records[id].is_marked = false;
}

}  // namespace kvferry::pool
