// The argument types, checks and GIL guard that all bindings share.
#pragma once

#include <nanobind/nanobind.h>
#include <nanobind/ndarray.h>
#include <nanobind/stl/optional.h>
#include <nanobind/stl/pair.h>
#include <nanobind/stl/shared_ptr.h>
#include <nanobind/stl/string.h>
#include <nanobind/stl/tuple.h>
#include <nanobind/stl/vector.h>

#include <array>

#include "common/deferred.hpp"
#include "common/probes.hpp"
#include "common/status.hpp"

namespace kvferry::bindings {

namespace nb = nanobind;
using namespace nb::literals;

using Words = nb::ndarray<const uint64_t, nb::ndim<1>, nb::c_contig, nb::device::cpu>;
using Bytes = nb::ndarray<uint8_t, nb::ndim<1>, nb::c_contig, nb::device::cpu>;
using ReadableBytes = nb::ndarray<const uint8_t, nb::ndim<1>, nb::c_contig, nb::device::cpu>;

// It first does the thread's deferred work, because the caller may be about to wait for the results.
struct ReleasedGil {
    ReleasedGil() { Deferred::flush(); }

    nb::gil_scoped_release released;
    probes::ReleasedTimer timer;
    Deferred::Scope immediate{false};
};

// The Python Status members and Event class, which the core returns.
struct PythonTypes {
    std::array<nb::object, kNumStatuses> statuses;
    nb::object event;
};
inline PythonTypes* python_types = nullptr;

inline nb::object to_python(Status status) { return python_types->statuses.at(static_cast<size_t>(status)); }

inline bool contains(uint64_t size, const Words& offsets, const Words& lengths) {
    for (size_t i = 0; i < lengths.size(); ++i)
        if (offsets.data()[i] > size || lengths.data()[i] > size - offsets.data()[i]) return false;
    return true;
}

inline void require(bool condition, const char* message) {
    if (!condition) throw nb::value_error(message);
}

// Each is defined in the file of its name. They run once, so optimizing them for speed would only slow the build.
[[gnu::cold]] void bind_benchmarks(nb::module_& m);
[[gnu::cold]] void bind_blocks(nb::module_& m);
[[gnu::cold]] void bind_buffers(nb::module_& m);
[[gnu::cold]] void bind_directory(nb::module_& m);
[[gnu::cold]] void bind_endpoint(nb::module_& m);
[[gnu::cold]] void bind_link(nb::module_& m);
[[gnu::cold]] void bind_poller(nb::module_& m);
[[gnu::cold]] void bind_pool(nb::module_& m);
[[gnu::cold]] void bind_prompts(nb::module_& m);
[[gnu::cold]] void bind_relay(nb::module_& m);
[[gnu::cold]] void bind_sockets(nb::module_& m);
[[gnu::cold]] void bind_values(nb::module_& m);
[[gnu::cold]] void bind_verbs(nb::module_& m);

}  // namespace kvferry::bindings
