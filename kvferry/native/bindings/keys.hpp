// Converts block keys and lists between Python and the core.
#pragma once

#include "bindings/support.hpp"
#include "pool/keys.hpp"

namespace kvferry::bindings::keys {

using pool::Key;
using pool::Keys;
using Object = nb::handle;

inline std::string_view read_bytes(Object bytes) {
#ifndef Py_LIMITED_API
    if (PyBytes_CheckExact(bytes.ptr())) return {PyBytes_AS_STRING(bytes.ptr()), static_cast<size_t>(Py_SIZE(bytes.ptr()))};
#endif
    char* data;
    Py_ssize_t size;
    if (PyBytes_AsStringAndSize(bytes.ptr(), &data, &size)) throw nb::python_error();
    return {data, static_cast<size_t>(size)};
}

inline Key read_key(Object key, bool is_stored = false) { return pool::to_key(read_bytes(key), is_stored); }

template <typename Read>
auto read_all(Object items, Read read) {
    std::vector<decltype(read(items))> result;
    auto read_each = [&](const auto& sequence) {
        result.resize(sequence.size());
        auto next = result.begin();
        for (Object item : sequence) *next++ = read(item);
    };
    if (nb::isinstance<nb::list>(items)) read_each(nb::borrow<nb::list>(items));
    else read_each(nb::tuple(items));
    return result;
}

inline Keys read_keys(Object keys, bool is_stored = false) {
    return read_all(keys, [&](Object key) { return read_key(key, is_stored); });
}

template <typename Items, typename Write>
nb::object write_all(const Items& items, Write write) {
    nb::object list = nb::steal(PyList_New(items.size()));
    if (!list.is_valid()) throw nb::python_error();
    for (size_t index = 0; index < items.size(); ++index) PyList_SetItem(list.ptr(), index, write(items[index]).release().ptr());
    return list;
}

inline nb::object write_bytes(std::string_view bytes) { return nb::bytes(bytes.data(), bytes.size()); }
inline nb::object write_key(const Key& key) { return write_bytes(pool::to_bytes(key)); }
inline nb::object write_keys(const Keys& keys) { return write_all(keys, write_key); }

}  // namespace kvferry::bindings::keys
