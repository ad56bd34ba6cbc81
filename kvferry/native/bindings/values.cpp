// Finds, deletes and copies clients' values, in the submodule `pool`. kvstore/native_pool.pyi describes it.
#include "pool/values.hpp"

#include "bindings/keys.hpp"
#include "bindings/support.hpp"
#include "common/copying.hpp"
#include "pool/table.hpp"
#include "pool/value_messages.hpp"

namespace kvferry::bindings {
namespace values {

using namespace pool;
using namespace keys;

// The contiguous memory of a Python object, which must keep it in place for as long as the result is used.
std::string_view read_buffer(Object object, int flags = PyBUF_SIMPLE) {
    Py_buffer view;
    if (PyObject_GetBuffer(object.ptr(), &view, flags)) throw nb::python_error();
    std::string_view memory(static_cast<const char*>(view.buf), view.len);
    PyBuffer_Release(&view);
    return memory;
}

// Reads objects of the class ChangeLog.
ChangeLogs read_logs(Object logs) {
    static const Object kIndex = PyUnicode_InternFromString("index");
    static const Object kEnd = PyUnicode_InternFromString("end");
    return read_all(logs, [](Object log) {
        auto [entries, buckets] = nb::cast<std::tuple<Object, Object>>(log.attr(kIndex));
        auto end = nb::cast<int64_t>(log.attr(kEnd));
        std::string_view rows = read_buffer(entries);
        std::string_view positions = read_buffer(buckets);
        size_t capacity = positions.size() / sizeof(int64_t);
        require(capacity && rows.size() == capacity * sizeof(ChangeLog::Entry), "a log needs a bucket for each entry");
        return ChangeLog{reinterpret_cast<const ChangeLog::Entry*>(rows.data()), reinterpret_cast<const int64_t*>(positions.data()),
                         static_cast<int64_t>(capacity), end};
    });
}

// Returns the bytes of a name, which is a buffer or a string. `owner` keeps them alive if the name does not.
std::string_view read_name(Object name, nb::object& owner) {
    if (PyBytes_CheckExact(name.ptr())) return read_bytes(name);
    if (!PyUnicode_Check(name.ptr())) return read_buffer(name);
    Py_ssize_t size;
    if (const char* text = PyUnicode_AsUTF8AndSize(name.ptr(), &size)) return {text, static_cast<size_t>(size)};
    PyErr_Clear();
    owner = nb::steal(PyUnicode_AsEncodedString(name.ptr(), "utf-8", "surrogatepass"));
    if (!owner.is_valid()) throw nb::python_error();
    return read_bytes(owner);
}

std::string_view view_key(const Key& key) { return {reinterpret_cast<const char*>(&key), sizeof key}; }

nb::object hash_names(nb::bytes seed, Object names, nb::bytes marker, nb::bytes outer_seed) {
    require(seed.size() && marker.size() <= sizeof(Key::high), "the seed is empty, or the marker is too long");
    KeyHasher hasher;
    for (Object name : names) {
        nb::object owner;
        hasher.add(read_bytes(seed), read_name(name, owner));
    }
    Keys keys = hasher.finish();
    if (outer_seed.size()) {
        KeyHasher outer;
        for (const Key& key : keys) outer.add(read_bytes(outer_seed), view_key(key));
        keys = outer.finish();
    }
    return write_all(keys, [&](Key key) {
        memcpy(reinterpret_cast<char*>(&key) + offsetof(Key, high), marker.data(), marker.size());
        return write_bytes(view_key(key));
    });
}

ValueFinder make_finder(const Table& t, Object memory, size_t block_bytes) {
    std::string_view blocks = read_buffer(memory);
    require(block_bytes >= sizeof(ValueHeader) && blocks.size() / block_bytes >= t.size, "the memory does not fit the blocks");
    return {t, reinterpret_cast<const uint8_t*>(blocks.data()), block_bytes};
}

std::optional<FoundValues> find_values(Table& t, Object heads, Object memory, size_t block_bytes, size_t max_blocks,
                                       uint64_t min_stamp, Object logs, Object skipped) {
    Keys wanted = read_keys(heads);
    Keys sorted = read_keys(skipped);
    std::sort(sorted.begin(), sorted.end());
    ChangeLogs changes = read_logs(logs);
    return make_finder(t, memory, block_bytes).find(wanted, max_blocks, min_stamp, changes, sorted);
}

// Returns the request, its owner, its namespace, and a key for each run of heads with one marker, or else None.
nb::object read_lookup(nb::bytes message, bool is_put) {
    std::optional<ValueRequest> request = read_request(read_bytes(message), is_put ? ValueCall::kPut : ValueCall::kLookup);
    if (!request) return nb::none();
    Keys markers;
    for (const Key& head : request->heads) {
        const Key marker{0, head.high & 0xffffffff};
        if (markers.empty() || !(markers.back() == marker)) markers.push_back(marker);
    }
    nb::str owner(request->owner.data(), request->owner.size());
    nb::str space(request->space.data(), request->space.size());
    return nb::make_tuple(std::move(*request), owner, space, nb::tuple(write_keys(markers)));
}

// kvstore/pool/values.py documents the query and the result.
nb::object answer_lookup(Table& t, const ValueRequest& request, Object memory, size_t block_bytes, size_t max_blocks,
                         uint64_t min_stamp, Object logs, double max_retention, Object may_restore, Object respond,
                         const std::string& tenant, double now) {
    std::optional<FoundValues> found = make_finder(t, memory, block_bytes).find(request.heads, max_blocks, min_stamp, read_logs(logs), {});
    if (!found || !found->suspects.empty()) return nb::none();
    if (request.call == ValueCall::kPut) {
        if (found->ends.size() < request.heads.size()) return nb::none();
        found->sizes.assign(request.heads.size(), kKept);
    }
    nb::object absent = write_keys(found->absent);
    if (!found->absent.empty() && nb::cast<bool>(may_restore(absent))) {
        std::replace(found->sizes.begin(), found->sizes.end(), kMissing, kDeferred);
        found->absent.clear();
        absent = nb::list();
    }
    const Ids& ids = found->ids;
    if (ids.empty() && found->absent.size() < request.heads.size()) return nb::none();
    respond(write_bytes(write_sizes(found->sizes)));  // The rest takes about as long, and overlaps with the caller's own work.
    Keys sampled;
    const double retention = std::min(request.retention_seconds, max_retention);
    if (!ids.empty()) {
        for (size_t index = 0; index < ids.size(); ++index)
            if (t.records[ids[index]].is_sampled) sampled.push_back(found->keys[index]);
        t.share(ids, 0, true);
        if (!request.space.empty()) t.move_to(ids, t.namespaces.open(request.space, tenant));
        t.release(ids, ids.size(), {}, retention ? now + retention : 0.0, now);
    }
    return nb::make_tuple(ids.size(), absent, write_keys(sampled), retention > 0);
}

// kvstore/pool/allocator.py documents the arguments and the result.
bool evict_values(Table& t, nb::bytes message, Object commit) {
    std::optional<ValueRequest> request = read_request(read_bytes(message), ValueCall::kDelete);
    if (!request) return false;
    std::string found;
    for (const Key& head : request->heads) {
        const Id id = t.tree.find(head);
        if (id && (t.records[id].holders || t.records[id].pin == kHard)) return false;
        found.push_back(id != kNone);
    }
    if (request->if_stored && !found.front()) return false;
    commit(write_bytes(write_deleted(found)), write_keys(request->heads));
    t.evict_from(request->heads, Change::kAsked);
    return true;
}

// Plans the copies between the buffers of values and the blocks of a pool, and then makes them all at once.
class ValueCopier {
public:
    ValueCopier(Object pool, size_t block_bytes, std::vector<uint32_t> blocks, bool is_put)
        : memory_(read_buffer(pool, is_put ? PyBUF_WRITABLE : PyBUF_SIMPLE)),
          block_bytes_(block_bytes), blocks_(std::move(blocks)), is_put_(is_put) {
        require(block_bytes >= sizeof(ValueHeader), "a block must have room for a header");
        for (uint32_t block : blocks_) require(block < memory_.size() / block_bytes, "the block is outside the pool");
    }

    // Plans the value that starts at the block with the index `first`. Returns where it ends in the concatenation of the blocks.
    size_t add(size_t first, size_t nbytes, Object parts) {
        require(first < blocks_.size() && nbytes <= (blocks_.size() - first) * block_bytes_ - sizeof(ValueHeader), "too few blocks");
        size_t position = first * block_bytes_ + sizeof(ValueHeader);
        const size_t end = position + nbytes;
        for (Object part : parts) {
            std::string_view buffer = read_buffer(part, is_put_ ? PyBUF_SIMPLE : PyBUF_WRITABLE);
            for (size_t done = 0; done < buffer.size() && position < end;) {
                size_t length = std::min({buffer.size() - done, end - position, block_bytes_ - position % block_bytes_});
                copies_.push_back({locate(position), to_pointer(buffer) + done, length});
                done += length;
                position += length;
            }
        }
        require(position == end, "the buffers are too short");
        total_ += nbytes;
        return end;
    }

    // Plans to zero a block from `position` on, unless that is its start.
    void pad(size_t position) {
        const size_t offset = position % block_bytes_;
        if (offset) paddings_.push_back({locate(position), nullptr, block_bytes_ - offset});
    }

    uint8_t* locate(size_t position) const {
        return to_pointer(memory_) + blocks_[position / block_bytes_] * block_bytes_ + position % block_bytes_;
    }

    void run() const {
        std::optional<ReleasedGil> released;
        if (total_ >= kMinStreamedBytes) released.emplace();
        for (const auto& [stored, buffer, length] : copies_) {
            const Extent extent{0, 0, length};
            copy_extents(is_put_ ? stored : buffer, is_put_ ? buffer : stored, &extent, 1, released ? kStreamBytes : SIZE_MAX);
        }
        for (const Range& padding : paddings_) memset(padding.stored, 0, padding.length);
    }

private:
    // A smaller copy keeps the GIL, and leaves its bytes in the CPU's cache.
    static constexpr size_t kMinStreamedBytes = 256 << 10;

    struct Range {
        uint8_t* stored;
        uint8_t* buffer;
        size_t length;
    };

    static uint8_t* to_pointer(std::string_view bytes) { return reinterpret_cast<uint8_t*>(const_cast<char*>(bytes.data())); }

    std::string_view memory_;
    size_t block_bytes_;
    std::vector<uint32_t> blocks_;
    bool is_put_;
    std::vector<Range> copies_;
    std::vector<Range> paddings_;
    size_t total_ = 0;
};

// workers/client/store/value_blocks.py documents these two.
void scatter_values(Object pool, size_t block_bytes, std::vector<uint32_t> blocks, Object targets) {
    ValueCopier copier(pool, block_bytes, std::move(blocks), false);
    for (Object target : targets) {
        auto [first, nbytes, parts] = nb::cast<std::tuple<size_t, size_t, Object>>(target);
        copier.add(first, nbytes, parts);
    }
    copier.run();
}

void write_values(Object pool, size_t block_bytes, std::vector<uint32_t> blocks, Object values, nb::bytes nonce) {
    require(nonce.size() == sizeof(Key), "a nonce must be as long as a key");
    ValueCopier copier(pool, block_bytes, std::move(blocks), true);
    size_t first = 0;
    for (Object value : values) {
        auto [head, parts, nbytes, alias, is_immutable] = nb::cast<std::tuple<Object, Object, size_t, nb::bytes, bool>>(value);
        const size_t end = copier.add(first, nbytes, parts);
        ValueHeader header{{}, nbytes, read_key(nonce), 0, alias.size() ? read_key(alias) : Key{}, is_immutable};
        memcpy(header.magic, ValueHeader::kMagic, sizeof header.magic);
        memcpy(copier.locate(first * block_bytes), &header, sizeof header);
        copier.pad(end);
        first = (end + block_bytes - 1) / block_bytes;
    }
    copier.run();
}

[[gnu::cold]] void bind(nb::module_ m) {
    auto table = nb::borrow<nb::class_<Table>>(nb::type<Table>());
    nb::class_<FoundValues>(m, "FoundValues")
        .def_ro("sizes", &FoundValues::sizes)
        .def_prop_ro("absent", [](FoundValues& found) { return write_keys(found.absent); })
        .def_prop_ro("partial", [](FoundValues& found) { return write_keys(found.partial); })
        .def_prop_ro("suspects", [](FoundValues& found) { return write_keys(found.suspects); })
        .def_prop_ro("num_blocks", [](FoundValues& found) { return found.ids.size(); })
        .def_prop_ro("whole", [](FoundValues& found) {
            size_t next = 0;
            return write_all(found.ends, [&](size_t end) {
                nb::object chain = nb::steal(PyTuple_New(end - next));
                if (!chain.is_valid()) throw nb::python_error();
                for (size_t place = 0; next < end; ++place)
                    PyTuple_SetItem(chain.ptr(), place, write_key(found.keys[next++]).release().ptr());
                return chain;
            });
        });
    nb::class_<ValueRequest>(m, "ValueRequest");
    table.def("find_values", find_values).def("answer_lookup", answer_lookup).def("evict_values", evict_values);
    m.def("read_lookup", read_lookup);
    m.def("read_sizes", [](nb::bytes message) { return read_sizes(read_bytes(message)); });
    m.def("hash_names", hash_names);
    m.def("scatter_values", scatter_values);
    m.def("write_values", write_values);
    m.def("find_changes", [](Object heads, Object logs) {
        ChangeLogs changes = read_logs(logs);
        return read_all(heads, [&](Object head) { return find_change(changes, read_key(head)); });
    });
}

}  // namespace values

void bind_values(nb::module_& parent) { values::bind(parent.def_submodule("pool")); }

}  // namespace kvferry::bindings
