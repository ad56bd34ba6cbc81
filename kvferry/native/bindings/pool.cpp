// The submodule `pool`, with the per-block state of the sidecar's pools. kvstore/native_pool.pyi describes it.
#include "bindings/keys.hpp"
#include "bindings/support.hpp"
#include "pool/adaptive.hpp"
#include "pool/table.hpp"

namespace kvferry::bindings {
namespace {

using namespace pool;
using namespace keys;
using Name = const std::string&;

std::optional<Key> read_parent(Object key) { return key.is_none() ? std::optional<Key>() : read_key(key, true); }

Id to_id(const Table& table, int64_t block) {
    if (block < 0 || block >= table.size) throw nb::index_error("the block is outside the pool");
    return block + 1;
}

Ids read_ids(const Table& table, Object blocks) {
    return read_all(blocks, [&](Object block) {
        long number = PyLong_AsLong(block.ptr());
        if (number == -1 && PyErr_Occurred()) throw nb::python_error();
        return to_id(table, number);
    });
}

// Returns the block of each key, or kNone.
Ids find_each(const Table& table, Object keys) {
    Id id = kNone;
    return read_all(keys, [&](Object key) { return id = table.tree.find(read_key(key), id); });
}

nb::object write_id(Id id) { return id ? nb::steal(PyLong_FromLong(id - 1)) : nb::none(); }
nb::object write_key_of(const Table& table, Id node) { return node ? write_key(table.tree.get_key(node)) : nb::none(); }

nb::object write_ids(const Ids& ids) { return write_all(ids, write_id); }

// Returns those of `count` blocks from `start` on that are stored and that `accept`s.
template <typename Accept>
Ids select(const Table& table, size_t start, size_t count, Accept accept) {
    Ids ids;
    for (size_t id = start + 1; id <= std::min<size_t>(start + count, table.last_used); ++id)
        if (table.records[id].is_stored && accept(id)) ids.push_back(id);
    return ids;
}

// The stored prefix of a chain. One request asks for it several times, so Python keeps it until the tree changes.
struct Match {
    Keys keys;
    Ids ids;
};

[[gnu::cold]] void bind_key_map(nb::module_& m) {
    nb::class_<KeyMap>(m, "KeyMap")
        .def(nb::init<size_t>())
        .def("__len__", &KeyMap::size)
        .def("__contains__", [](KeyMap& map, Object key) { return map.find(read_key(key)) != kNone; })
        .def("__iter__", [](KeyMap& map) { return nb::iter(write_keys(map.list(map.size(), false))); })
        .def("get", [](KeyMap& map, Object key) {
            Id id = map.find(read_key(key));
            return id ? write_bytes(map.get_value(id)) : nb::none();
        })
        .def("put", [](KeyMap& map, Object key, nb::bytes value) {
            map.set_value(map.insert(read_key(key, true)), read_bytes(value));
        }, "key"_a, "value"_a = nb::bytes(""))
        .def("append_all", [](KeyMap& map, Object keys, nb::sequence values) {
            nb::tuple owner(values);
            std::vector<std::string_view> views = read_all(owner, read_bytes);
            Keys parsed = read_keys(keys, true);
            parsed.resize(std::min(parsed.size(), views.size()));
            Ids ids = map.append_all(parsed);
            for (size_t index = 0; index < ids.size(); ++index) map.set_value(ids[index], views[index]);
        })
        .def("pop", [](KeyMap& map, Object key) -> nb::object {
            Id id = map.find(read_key(key));
            if (!id) return nb::none();
            nb::object value = write_bytes(map.get_value(id));
            map.remove(id);
            return value;
        })
        .def("list_oldest", [](KeyMap& map, size_t max_keys) { return write_keys(map.list(max_keys, false)); })
        .def("list_newest", [](KeyMap& map, size_t max_keys) { return write_keys(map.list(max_keys, true)); })
        .def("trim", &KeyMap::trim);
}

[[gnu::cold]] void bind_policies(nb::module_& m, nb::class_<Table>& table) {
    using Values = nb::ndarray<const double, nb::ndim<2>, nb::c_contig, nb::device::cpu>;
    nb::class_<Adaptive>(m, "Ranking")
        .def_rw("now", &Adaptive::now)
        .def_rw("spared_since", &Adaptive::spared_since)
        .def_rw("follows_lru", &Adaptive::follows_lru)
        .def_rw("finishes_runs", &Adaptive::finishes_runs)
        .def("classify", &Adaptive::classify)
        .def("find_visits", [](Adaptive& policy, Object keys) { return policy.find_visits(read_keys(keys)); });
    table.def("use_lru", [](Table& t, double ttl) { t.policy.reset(new Lru(t, ttl)); })
        .def("use_s3fifo", [](Table& t, size_t max_small, size_t max_ghosts) {
            if (!dynamic_cast<S3Fifo*>(t.policy.get())) t.policy.reset(new S3Fifo(t));
            static_cast<S3Fifo&>(*t.policy).resize(max_small, max_ghosts);
        })
        .def("use_gdsf", [](Table& t, double cost_per_position) { t.policy.reset(new Gdsf(t, cost_per_position)); })
        .def("use_adaptive", [](Table& t, size_t max_keys, std::vector<double> ages, Values values) {
            require(ages.size() > 1 && values.shape(0) && values.shape(1) == ages.size(), "each class needs a value for each age");
            auto policy = new Adaptive(t, max_keys, std::move(ages), values.data(), values.shape(0));
            t.policy.reset(policy);
            return policy;
        }, "max_keys"_a, "ages"_a, "values"_a.noconvert(), nb::rv_policy::reference_internal, nb::keep_alive<1, 4>())
        .def("group_unclassified", [](Table& t, Adaptive& policy) {
            return write_all(policy.group_unclassified(), [&](const Adaptive::Group& group) {
                const Record& first = t.records[group.first];
                nb::object key = write_key_of(t, group.first);
                return nb::make_tuple(group.starts_chain, group.visit, group.num_blocks, key, first.place, first.stored_at,
                                      first.queued_at);
            });
        })
        .def("next_expiry", [](Table& t) { return t.policy->next_expiry(); });
}

template <typename Get>
void bind_field(nb::class_<Table>& table, const char* name, Get get) {
    table.def(name, [get](Table& t, int64_t block) { return get(t, to_id(t, block)); });
}

[[gnu::cold]] void bind_fields(nb::class_<Table>& table) {
    bind_field(table, "get_state", [](Table& t, Id id) -> int { return t.records[id].state(); });
    bind_field(table, "get_pin", [](Table& t, Id id) -> int { return t.records[id].pin; });
    bind_field(table, "get_uses", [](Table& t, Id id) -> int { return t.records[id].uses; });
    bind_field(table, "get_holders", [](Table& t, Id id) { return t.records[id].holders; });
    bind_field(table, "get_quarantined", [](Table& t, Id id) { return t.records[id].quarantined; });
    bind_field(table, "get_place", [](Table& t, Id id) { return t.records[id].place; });
    bind_field(table, "get_hits", [](Table& t, Id id) { return t.records[id].hits; });
    bind_field(table, "get_let_go", [](Table& t, Id id) { return t.records[id].let_go; });
    bind_field(table, "get_stored_at", [](Table& t, Id id) { return t.records[id].stored_at; });
    bind_field(table, "get_used_at", [](Table& t, Id id) { return t.records[id].used_at; });
    bind_field(table, "get_acquired_at", [](Table& t, Id id) { return t.records[id].queued_at; });
    bind_field(table, "get_retained_until", [](Table& t, Id id) { return t.retention.get_deadline(id); });
    bind_field(table, "get_namespace", [](Table& t, Id id) { return t.namespaces.get_name(t.records[id].space); });
    bind_field(table, "get_key", [](Table& t, Id id) { return write_key_of(t, t.records[id].is_stored ? id : kNone); });
    bind_field(table, "get_parent", [](Table& t, Id id) { return write_key_of(t, t.tree.get_parent(id)); });
    table.def_prop_ro("size", [](Table& t) { return t.size; })
        .def_rw("max_sampled_crc", &Table::max_sampled_crc)
        .def_ro("num_touched", &Table::last_used)
        .def_ro("num_stored", &Table::num_stored)
        .def_ro("num_evictable", &Table::num_evictable)
        .def_ro("num_hard_pins", &Table::num_hard_pins)
        .def_prop_ro("num_protected", &Table::num_protected)
        .def_prop_ro("num_retained", [](Table& t) { return t.retention.size(); })
        .def_prop_ro("num_kept", [](Table& t) { return t.pinned[kHard].size; })
        .def_prop_ro("num_empty", [](Table& t) { return t.empty.size(); })
        .def_prop_ro("num_free", [](Table& t) { return t.counts[kFree]; })
        .def_prop_ro("position", [](Table& t) { return t.journal.position(); })
        .def("count_states", [](Table& t) {
            return nb::make_tuple(t.counts[kFree], t.counts[kOwned], t.counts[kLeased], t.counts[kQuarantined]);
        })
        .def("list_tenants", [](Table& t, std::optional<std::string> after, size_t max_tenants) {
            const Namespaces::Tenants& tenants = t.namespaces.tenants;
            std::vector<std::string> names;
            auto entry = after ? tenants.upper_bound(*after) : tenants.begin();
            for (; entry != tenants.end() && names.size() < max_tenants; ++entry)
                if (entry->second.num_blocks) names.push_back(entry->first);
            return names;
        }, "after"_a.none(), "max_tenants"_a)
        .def("count_charged", [](Table& t, Name name) {
            Tenant* tenant = t.namespaces.find_tenant(name);
            return tenant ? tenant->num_blocks : 0;
        });
}

[[gnu::cold]] void bind_lookups(nb::module_& m, nb::class_<Table>& table) {
    nb::class_<Match>(m, "Match")
        .def("__len__", [](Match& match) { return match.ids.size(); })
        .def("join_keys", [](Match& match) { return nb::bytes(match.keys.data(), match.keys.size() * sizeof(Key)); })
        .def("list_blocks", [](Match& match) { return write_ids(match.ids); });
    table
        .def("match", [](Table& t, Object keys) {
            Match match{read_keys(keys)};
            match.ids = t.find_prefix(match.keys);
            return match;
        })
        .def("is_distinct", [](Table& t, Match& match) { return t.is_distinct(match.keys, match.ids); })
        .def("select_sampled", [](Table& t, Match& match, nb::tuple keys) {
            nb::list sampled;
            for (size_t place = 0; place < keys.size(); ++place) {
                bool is_found = place < match.ids.size();
                if (is_found ? t.records[match.ids[place]].is_sampled : crc32(read_bytes(keys[place])) <= t.max_sampled_crc)
                    sampled.append(keys[place]);
            }
            return sampled;
        })
        .def("find", [](Table& t, Object key) { return write_id(t.tree.find(read_key(key))); })
        .def("find_each", [](Table& t, Object keys) { return write_ids(find_each(t, keys)); })
        .def("find_descendants", [](Table& t, Object keys) { return write_ids(t.find_descendants(read_keys(keys))); })
        .def("list_deepest", [](Table& t, Object keys, size_t max_cached) {
            return write_all(t.find_deepest(read_keys(keys), max_cached), [&](Id id) { return write_key_of(t, id); });
        })
        .def("find_ancestors", [](Table& t, Object keys, bool only_whole) {
            return write_ids(t.find_ancestors(find_each(t, keys), only_whole));
        }, "keys"_a, "only_whole"_a)
        .def("find_unneeded_pins", [](Table& t, Object ends, Object needed) {
            return write_ids(t.find_unneeded_pins(find_each(t, ends), find_each(t, needed)));
        })
        .def("find_newest_ends", [](Table& t, size_t max_ends) { return write_ids(t.find_newest_ends(std::max<size_t>(max_ends, 1))); })
        .def("sample_oldest_leaves", [](Table& t, size_t max_leaves) { return write_ids(t.sample_oldest_leaves(max_leaves)); })
        .def("list_children", [](Table& t, Object key) {
            Ids children;
            for (Id id = t.tree.get_first_child(t.tree.find_node(read_key(key))); id; id = t.tree.get_next_sibling(id))
                children.push_back(id);
            std::reverse(children.begin(), children.end());
            return write_ids(children);
        })
        .def("count_children", [](Table& t, Object key) { return t.tree.count_children(t.tree.find_node(read_key(key))); })
        .def("get_keys", [](Table& t, Object blocks) {
            return write_all(read_ids(t, blocks), [&](Id id) { return write_key_of(t, id); });
        });
}

[[gnu::cold]] void bind_scans(nb::class_<Table>& table) {
    table
        .def("list_keys", [](Table& t, size_t start, size_t count, std::optional<std::string> name, double after, double until) {
            Tenant* tenant = name ? t.namespaces.find_tenant(*name) : nullptr;
            auto is_wanted = [&](Id id) {
                const Record& record = t.records[id];
                if (record.stored_at <= after || record.stored_at > until) return false;
                return !name || &t.namespaces.get_tenant(record.space) == tenant;
            };
            return write_all(select(t, start, count, is_wanted), [&](Id id) { return write_key_of(t, id); });
        }, "start"_a, "count"_a, "tenant"_a = nb::none(), "after"_a = -HUGE_VAL, "until"_a = HUGE_VAL)
        .def("list_unzeroed", [](Table& t, size_t start, size_t max_blocks) {
            return write_ids(t.unzeroed.list(start + 1, t.last_used, max_blocks));
        })
        .def("list_roots", [](Table& t, size_t start, size_t count) {
            Ids roots = select(t, start, count, [&](Id id) { return !t.tree.get_parent(id); });
            return write_all(roots, [&](Id id) { return write_key_of(t, id); });
        })
        .def("list_branches", [](Table& t, size_t start, size_t count) {
            auto is_branch = [&](Id id) { return t.tree.get_parent(id) && t.tree.count_children(t.tree.get_parent(id)) > 1; };
            return write_all(select(t, start, count, is_branch), [&](Id id) { return write_key_of(t, id); });
        })
        .def("list_leaves", [](Table& t, size_t start, size_t count) {
            return write_ids(select(t, start, count, [&](Id id) { return t.tree.is_leaf(id); }));
        })
        .def("list_parents", [](Table& t, size_t start, size_t count, bool only_forks) {
            auto is_wanted = [&](Id id) {
                return t.tree.get_first_child(t.tree.get_parent(id)) == id && (!only_forks || t.tree.get_next_sibling(id));
            };
            return write_all(select(t, start, count, is_wanted), [&](Id id) { return write_key_of(t, t.tree.get_parent(id)); });
        }, "start"_a, "count"_a, "only_forks"_a)
        .def("count_idle", [](Table& t, size_t step, double now, double seconds) {
            require(step, "the step must be positive");
            size_t num_idle = 0;
            for (size_t id = 1; t.num_evictable && id <= t.last_used; id += step) {
                const Record& record = t.records[id];
                bool is_cold = record.is_evictable && !record.uses && now - record.used_at >= seconds;
                num_idle += is_cold && !t.namespaces.get_tenant(record.space).has_quota;
            }
            return num_idle;
        })
        .def("set_used_at", [](Table& t, Object blocks, double time) {
            for (Id id : read_ids(t, blocks)) t.records[id].used_at = time;
        })
        .def("list_ranges", [](Table& t, Object blocks) {
            std::vector<std::tuple<Id, Id, int>> ranges;  // first block, length, state
            Id previous = kNone;
            for (Id id : read_ids(t, blocks)) {
                int state = t.records[id].state();
                if (!previous || id != previous + 1 || state != std::get<2>(ranges.back())) ranges.emplace_back(id - 1, 0, state);
                ++std::get<1>(ranges.back());
                previous = id;
            }
            return ranges;
        })
        .def("read_journal", [](Table& t, int64_t position, int64_t max_events, nb::tuple removals) -> nb::object {
            // Creating a container may run a collection, and so another thread. Creating bytes does not.
            nb::list keys;
            nb::list details;
            if (!t.journal.has(position)) return nb::none();
            for (int64_t at = position; at < t.journal.position() && at - position < max_events; ++at) {
                const Journal::Event& event = t.journal.get(at);
                keys.append(write_key(event.key));
                if (event.change == Change::kStoredChild) details.append(write_key(event.parent));
                else if (event.change == Change::kStoredRoot) details.append(nb::none());
                else details.append(removals[static_cast<size_t>(event.change)]);
            }
            return nb::make_tuple(keys, details);
        })
        .def("list_held", [](Table& t) {
            nb::dict held;
            for (Id id = 1; id <= t.size; ++id) {
                const Record& record = t.records[id];
                if (record.holders || record.quarantined || record.has_writer)
                    held[write_id(id)] = nb::make_tuple(record.holders, record.quarantined, int{record.has_writer});
            }
            return held;
        })
        .def("check_invariants", &Table::check_invariants);
}

// Returns a block's parent key: the one that it was sealed after, or else its anchor.
std::optional<Key> choose_parent(Object key, Object sealed_after, const nb::dict& anchors) {
    return sealed_after.is_none() && anchors.contains(key) ? read_parent(anchors[key]) : read_parent(sealed_after);
}

void store(Table& t, Object blocks, nb::list keys, nb::list parents, std::vector<uint32_t> places, nb::dict anchors, double now) {
    Ids ids = read_ids(t, blocks);
    Keys parsed = read_keys(keys, true);
    require(ids.size() == parsed.size() && ids.size() == parents.size() && ids.size() == places.size(), "the lengths differ");
    for (const Key& key : parsed) t.tree.prefetch(key);
    for (size_t index = 0; index < ids.size(); ++index) {
        if (!t.records[ids[index]].is_stored) t.records[ids[index]].stored_at = now;
        t.store(ids[index], parsed[index], choose_parent(keys[index], parents[index], anchors), places[index]);
    }
}

// Releases a Hold. A duplicate is stored first if the block that had its key has been evicted since.
void release(Table& t, Object hold, nb::dict anchors, double until, double now) {
    Ids ids = read_ids(t, hold.attr("blocks"));
    auto keys = nb::cast<nb::list>(hold.attr("keys"));
    nb::object after = hold.attr("after");
    require(ids.size() == keys.size(), "the lengths differ");
    std::map<size_t, Duplicate> duplicates;
    for (size_t place = 0; place < ids.size(); ++place) {
        if (t.records[ids[place]].is_stored || keys[place].is_none()) continue;
        Duplicate& duplicate = duplicates[place];
        duplicate.key = read_key(keys[place], true);
        if (place + 1 < ids.size()) duplicate.child = read_parent(keys[place + 1]);
        nb::object sealed_after = place ? nb::object(keys[place - 1]) : after;
        t.store(ids[place], duplicate.key, choose_parent(keys[place], sealed_after, anchors), place);
    }
    t.release(ids, nb::cast<size_t>(hold.attr("shared")), duplicates, until, now);
}

[[gnu::cold]] void bind_holds(nb::class_<Table>& table) {
    table.def("store", store)
        .def("release", release)
        .def("share", [](Table& t, Object blocks, size_t num_held, bool counts, Name space, Name tenant) {
            Ids ids = nb::isinstance<Match>(blocks) ? nb::cast<Match&>(blocks).ids : read_ids(t, blocks);
            t.share(ids, num_held, counts);
            if (!space.empty() && !ids.empty()) t.move_to(ids, t.namespaces.open(space, tenant));
        })
        .def("allocate", [](Table& t, size_t count, int64_t after, Name space, Name tenant) {
            require(count && count <= t.empty.size(), "too few blocks are empty");
            Ids ids = t.empty.take(count, after < 0 ? kNone : to_id(t, after));
            t.assign(ids, t.namespaces.open(space, tenant));
            return write_ids(ids);
        })
        .def("are_empty", [](Table& t, Object blocks) {
            Ids ids = read_ids(t, blocks);
            return std::all_of(ids.begin(), ids.end(), [&](Id id) { return t.empty.has(id); });
        })
        .def("mark_zeroed", [](Table& t, Object blocks) {
            for (Id id : read_ids(t, blocks))
                if (t.empty.has(id)) t.unzeroed.erase(id);
        })
        .def("claim", [](Table& t, Object blocks) {
            Ids ids = read_ids(t, blocks);
            for (Id id : ids) require(t.empty.has(id), "the block is in use");
            t.empty.remove(ids);
            t.assign(ids, 0);
        })
        .def("add_quarantined", [](Table& t, Object blocks, int change) { t.add_quarantined(read_ids(t, blocks), change); });
}

[[gnu::cold]] void bind_cache(nb::class_<Table>& table) {
    table.def("set_quotas", &Table::set_quotas)
        .def("end_retention", &Table::end_retention)
        .def("make_room", &Table::make_room)
        .def("expire", &Table::expire)
        .def("enforce_quota", [](Table& t, Name name, int64_t max_blocks) {
            Tenant* tenant = t.namespaces.find_tenant(name);
            if (tenant && tenant->has_quota) t.enforce_quota(*tenant, max_blocks);
        })
        .def("set_pin", [](Table& t, Object blocks, uint8_t pin, double now) { t.set_pin(read_ids(t, blocks), Pin{pin}, now); })
        .def("evict_from", [](Table& t, Object keys, uint8_t why) { return t.evict_from(read_keys(keys), Change{why}); })
        .def("remove", [](Table& t, Object blocks, uint8_t why) { t.remove(read_ids(t, blocks), Change{why}); })
        .def("watch", [](Table& t, Object keys) {
            for (Id id : find_each(t, keys)) t.records[id].is_watched = id;
        })
        .def("take_removed", [](Table& t) { return write_keys(std::exchange(t.removed_watched, {})); })
        .def("take_unsampled", [](Table& t) { return write_keys(std::exchange(t.unsampled, {})); })
        .def("take_sampled", [](Table& t) {
            bool is_adaptive = dynamic_cast<Adaptive*>(t.policy.get());
            return write_all(std::exchange(t.newly_sampled, {}), [&](Id id) {
                const Record& record = t.records[id];
                return nb::make_tuple(write_key_of(t, id), record.reuse_class, is_adaptive ? record.queued_at : record.let_go);
            });
        });
}

}  // namespace

void bind_pool(nb::module_& parent) {
    nb::module_ m = parent.def_submodule("pool");
    nb::class_<Table> table(m, "Table");
    table.def("__init__", [](Table* self, size_t capacity, size_t max_events, uint32_t max_sampled_crc) {
        require(capacity < INT32_MAX, "a pool must have fewer than 2^31 blocks");
        new (self) Table(capacity, max_events, max_sampled_crc);
    });
    table.def("grow", &Table::grow);
    bind_key_map(m);
    bind_policies(m, table);
    bind_fields(table);
    bind_lookups(m, table);
    bind_scans(table);
    bind_holds(table);
    bind_cache(table);
}

}  // namespace kvferry::bindings
