// The operations of Table that change blocks.
#include "pool/table.hpp"

namespace kvferry::pool {

namespace {
constexpr uint8_t kMaxUses = 3;
// This bounds the time of one call. The other expired blocks follow with the pool's next operations.
constexpr size_t kMaxExpired = 8192;
// Destroying a policy takes a millisecond or so for this many blocks.
constexpr Id kMaxBlocksFreedAtOnce = 1 << 17;
}  // namespace

Table::Table(Id max_blocks, size_t max_events, uint32_t max_crc)
    : Blocks(max_blocks),
      max_sampled_crc(max_crc),
      policy(new Lru(*this, INFINITY)),
      empty(capacity, links),
      unzeroed(capacity),
      journal(max_events),
      retention(*this, namespaces),
      quota_links_(capacity + 1) {}

Table::~Table() {
    if (last_used > kMaxBlocksFreedAtOnce) free_in_background([owned = policy.release()] { delete owned; });
}

void Table::grow(Id num_usable) {
    check(num_usable >= size && num_usable <= capacity, "a pool can only grow, up to its capacity");
    if (num_usable == size) return;
    empty.grow(num_usable);
    counts[kFree] += num_usable - size;
    size = num_usable;
}

void Table::share(const Ids& ids, size_t num_held, bool counts_hit) {
    for (size_t place = 0; place < ids.size(); ++place) {
        Record& record = records[ids[place]];
        check(record.holders || record.is_stored, "an empty block cannot be shared");
        if (place >= num_held) {
            if (!record.holders) dequeue(ids[place]);
            update_state(record, [&] { ++record.holders; });
        }
        if (counts_hit) count_hit(record);
    }
}

void Table::move_to(const Ids& ids, uint32_t space) {
    for (Id id : ids) {
        if (records[id].space == space) continue;
        namespaces.charge(space);
        namespaces.uncharge(std::exchange(records[id].space, space));
    }
}

void Table::assign(const Ids& ids, uint32_t space) {
    for (Id id : ids) {
        records[id].holders = 1;
        records[id].has_writer = true;
        records[id].space = space;
        namespaces.charge(space);
        unzeroed.insert(id);
        last_used = std::max(last_used, id);
    }
    counts[kFree] -= ids.size();
    counts[kOwned] += ids.size();
}

void Table::store(Id id, const Key& key, const std::optional<Key>& parent, uint32_t place) {
    Record& record = records[id];
    if (tree.get_parent(id)) return;
    if (!record.is_stored) {
        check(record.holders, "only a held block can be stored");
        if (tree.find(key)) return;
        tree.add(id, key);
        policy->follow_store(id);
        unzeroed.erase(id);
        record.is_stored = true;
        record.is_sampled = crc32(to_bytes(key)) <= max_sampled_crc;
        ++num_stored;
        journal.append({key, parent.value_or(Key{}), parent ? Change::kStoredChild : Change::kStoredRoot});
    }
    record.place = place;
    if (!parent) return;
    tree.set_parent(id, *parent);
    if (Id before = tree.get_stored_parent(id)) record.place = std::max(place, records[before].place + 1);
}

void Table::add_quarantined(const Ids& ids, int change) {
    for (Id id : ids) update_state(records[id], [&] { records[id].quarantined += change; });
}

void Table::release(const Ids& ids, size_t num_shared, const std::map<size_t, Duplicate>& duplicates, double until, double now) {
    Ids cached;
    Ids unsealed;
    cached.reserve(ids.size());
    auto duplicate = duplicates.rbegin();
    for (size_t place = ids.size(); place--;) {
        Id id = ids[place];
        Record& record = records[id];
        check(record.holders, "only a held block can be released");
        if (duplicate != duplicates.rend() && duplicate->first == place) credit_original(id, (duplicate++)->second, until, cached);
        update_state(record, [&] {
            --record.holders;
            if (place >= num_shared) record.has_writer = false;
        });
        if (record.is_stored) retention.extend(id, until);
        if (record.holders) continue;
        if (record.is_stored) {
            record.used_at = now;
            record.is_marked = true;
            cached.push_back(id);
        } else {
            unsealed.push_back(id);
        }
    }
    unmark(cached);
    free_blocks(std::move(unsealed));
    enqueue(cached, now);
}

// Counts the use of a duplicate for the block that has its key. The blocks of `cached` are marked, and not queued yet.
void Table::credit_original(Id copy, const Duplicate& duplicate, double until, Ids& cached) {
    Id id = tree.find(duplicate.key);
    Record& record = records[id];
    if (id != copy && !record.is_marked) {
        if (!record.holders) {
            dequeue(id);
            record.is_marked = true;
            cached.push_back(id);
        }
        count_hit(record);
    }
    retention.extend(id, until);
    if (Id child = duplicate.child ? tree.find(*duplicate.child) : kNone) {
        if (record.uses < records[child].uses) record.uses = records[child].uses;
        retention.extend(id, retention.get_deadline(child));
        if (!record.pin && records[child].pin) record.pin = kSoft;  // The evicted original cannot have had a hard pin.
    }
}

void Table::set_quotas(const std::vector<std::string>& tenants) {
    for (auto& entry : namespaces.tenants) entry.second = {entry.second.num_blocks};
    for (const std::string& name : tenants) namespaces.tenants[name].has_quota = true;
    has_quotas_ = !tenants.empty();
    namespaces.forget_unused_tenants();
    Ids ids;
    for (Id id = 1; num_evictable && id <= size; ++id)
        if (records[id].is_evictable && namespaces.get_tenant(records[id].space).has_quota) ids.push_back(id);
    auto order = [&](Id id) { return std::pair(records[id].let_go, ~records[id].place); };
    std::sort(ids.begin(), ids.end(), [&](Id one, Id other) { return order(one) < order(other); });
    for (Id id : ids) namespaces.get_tenant(records[id].space).evictable.push(quota_links_, id);
}

void Table::set_pin(const Ids& ids, Pin pin, double now) {
    Ids cached;
    for (Id id : ids) {
        if (!records[id].holders) {
            dequeue(id);
            cached.push_back(id);
        }
        num_hard_pins += (pin == kHard) - (records[id].pin == kHard);
        records[id].pin = pin;
    }
    enqueue(cached, now);
}

void Table::end_retention(double now, size_t max_blocks) {
    Ids ended = retention.take_ended(now, max_blocks);
    if (!ended.empty()) make_evictable(ended, now);
}

void Table::make_room(size_t count, size_t num_spare) {
    check(count <= num_evictable + retention.size() + pinned[kSoft].size, "too few blocks are evictable");
    Ids evicted(std::min(count + num_spare, num_evictable));
    policy->begin_eviction(evicted.size());
    for (Id& id : evicted) id = evict_next(Change::kNeeded);
    policy->end_eviction();
    while (evicted.size() < count) {
        Id id = retention.size() ? retention.find_first() : pinned[kSoft].first;
        dequeue(id);
        erase(id, Change::kNeeded);
        evicted.push_back(id);
    }
    free_blocks(std::move(evicted));
}

void Table::expire(double now) {
    Ids expired;
    while (num_evictable && expired.size() < kMaxExpired && policy->next_expiry() <= now)
        expired.push_back(evict_next(Change::kExpired));
    free_blocks(std::move(expired));
}

void Table::enforce_quota(Tenant& tenant, int64_t max_blocks) {
    Ids victims;
    auto is_over = [&] { return static_cast<int64_t>(tenant.num_blocks - victims.size()) > max_blocks; };
    Keys keys;
    for (Id id = tenant.evictable.first; id && is_over(); id = quota_links_[id].next) {
        victims.push_back(id);
        keys.push_back(tree.get_key(id));
    }
    evict_from(keys, Change::kQuota);  // Blocks from a peer have no namespace yet, so a victim may have other descendants.
    victims.clear();
    while (is_over()) {
        Id id = retention.find_first(&tenant);
        if (!id) break;
        dequeue(id);
        erase(id, Change::kQuota);
        victims.push_back(id);
    }
    free_blocks(std::move(victims));
}

size_t Table::evict_from(const Keys& keys, Change why) {
    Ids found = find_descendants(keys);
    Ids victims;
    for (auto id = found.rbegin(); id != found.rend(); ++id)
        if (!records[*id].holders && records[*id].pin != kHard) victims.push_back(*id);
    remove(victims, why);
    return victims.size();
}

void Table::remove(const Ids& ids, Change why) {
    Ids freed;
    for (Id id : ids) {
        check(records[id].is_stored && records[id].pin != kHard, "only a stored block without a hard pin can be removed");
        if (!records[id].holders) {
            dequeue(id);
            freed.push_back(id);
        }
        erase(id, why);
    }
    free_blocks(std::move(freed));
}

void Table::count_hit(Record& record) {
    if (record.hits < UINT32_MAX) ++record.hits;
    if (record.uses < kMaxUses) ++record.uses;
}

void Table::enqueue(const Ids& ids, double now) {
    if (ids.empty()) return;
    ++num_releases_;
    Ids plain;
    plain.reserve(ids.size());
    for (Id id : ids) {
        Record& record = records[id];
        record.let_go = num_releases_;
        if (record.pin) {
            pinned[record.pin].push(links, id);
        } else if (record.is_retained && retention.get_deadline(id) > now) {
            retention.add(id);
        } else {
            record.is_retained = false;
            plain.push_back(id);
            continue;
        }
        if (record.is_sampled) unsampled.push_back(tree.get_key(id));
    }
    make_evictable(plain, now);
}

void Table::make_evictable(const Ids& ids, double now) {
    policy->add(ids, now);
    num_evictable += ids.size();
    for (Id id : ids) {
        records[id].is_evictable = true;
        if (records[id].is_sampled) newly_sampled.push_back(id);
        if (!has_quotas_) continue;
        Tenant& tenant = namespaces.get_tenant(records[id].space);
        if (tenant.has_quota) tenant.evictable.push(quota_links_, id);
    }
}

void Table::dequeue(Id id) {
    if (records[id].pin) return pinned[records[id].pin].remove(links, id);
    if (records[id].is_retained) return retention.remove(id);
    policy->remove(id);
    leave_policy(id);
}

void Table::leave_policy(Id id) {
    records[id].is_evictable = false;
    --num_evictable;
    if (!has_quotas_) return;
    Tenant& tenant = namespaces.get_tenant(records[id].space);
    if (tenant.has_quota) tenant.evictable.remove(quota_links_, id);
}

Id Table::evict_next(Change why) {
    Id id = policy->pop();
    tree.prefetch(tree.get_key(tree.get_parent(tree.get_parent(id))));  // The ancestors usually follow.
    leave_policy(id);
    erase(id, why);
    return id;
}

// Takes the key from a block that is in no queue.
void Table::erase(Id id, Change why) {
    Record& record = records[id];
    const Key& key = tree.get_key(id);
    journal.append({key, {}, why});
    if (record.is_watched) removed_watched.push_back(key);
    if (record.is_sampled && why != Change::kNeeded) unsampled.push_back(key);
    policy->forget(id);
    tree.remove(id);
    unzeroed.insert(id);
    --num_stored;
    record.is_stored = false;
    record.is_watched = false;
    record.is_retained = false;
    record.pin = kUnpinned;
    record.uses = 0;
    record.hits = 0;
    record.queued_at = 0;
}

void Table::free_blocks(Ids ids) {
    for (Id id : ids) namespaces.uncharge(std::exchange(records[id].space, 0));
    empty.add(std::move(ids));
}

}  // namespace kvferry::pool
