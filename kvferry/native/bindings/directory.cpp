// The embedded directory's table, in the submodule `pool`. kvstore/native_pool.pyi describes it.
#include "bindings/keys.hpp"
#include "bindings/support.hpp"
#include "pool/entry_table.hpp"

namespace kvferry::bindings {
namespace directory {

using namespace keys;
using pool::EntryTable;
using pool::NodeTag;

nb::dict write_counts(const std::map<NodeTag, size_t>& counts) {
    nb::dict result;
    for (const auto& [tag, count] : counts) result[nb::int_(tag)] = count;
    return result;
}

// Applies `change` to each key, and returns the keys for which it returned true.
template <bool (EntryTable::*change)(const Key&, NodeTag)>
nb::list change_entries(EntryTable& table, nb::iterable wanted, NodeTag tag) {
    nb::list changed;
    for (Object key : wanted)
        if ((table.*change)(read_key(key), tag)) changed.append(key);
    return changed;
}

nb::object find_tags(const EntryTable& table, Object wanted) {
    std::map<std::vector<NodeTag>, nb::object> known;
    std::vector<NodeTag> tags;
    return write_all(read_keys(wanted), [&](const Key& key) {
        table.find(key, tags);
        nb::object& found = known[tags];
        if (!found.is_valid()) found = nb::steal(PyFrozenSet_New(nb::cast(tags).ptr()));
        if (!found.is_valid()) throw nb::python_error();
        return found;
    });
}

bool has_other_tag(const EntryTable& table, Object wanted, std::optional<NodeTag> own) {
    std::vector<NodeTag> tags;
    for (const Key& key : read_keys(wanted)) {
        table.find(key, tags);
        if (tags.size() > 1 || (!tags.empty() && tags[0] != own)) return true;
    }
    return false;
}

}  // namespace directory

void bind_directory(nb::module_& parent) {
    using namespace directory;
    nb::module_ m = parent.def_submodule("pool");
    nb::class_<EntryTable>(m, "EntryTable")
        .def("__init__", [](EntryTable* self, size_t num_buckets) {
            require(num_buckets > 0, "a table needs a bucket");
            new (self) EntryTable(num_buckets);
        })
        .def("__sizeof__", &EntryTable::count_bytes)
        .def("add", &change_entries<&EntryTable::add>)
        .def("remove", &change_entries<&EntryTable::remove>)
        .def("find", &find_tags)
        .def("has_other_tag", &has_other_tag, "keys"_a, "tag"_a.none())
        .def("sweep", [](EntryTable& table, const std::vector<NodeTag>& tags, size_t max_entries) {
            return write_counts(table.sweep(tags, max_entries));
        })
        .def("count_by_tag", [](const EntryTable& table) { return write_counts(table.count_by_tag()); });
}

}  // namespace kvferry::bindings
