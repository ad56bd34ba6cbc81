// The Python objects that the bindings of more than one file use.
#pragma once

#include <map>

#include "bindings/support.hpp"
#include "endpoint.hpp"

namespace kvferry::bindings {

// Opening a window of this many extents takes less time than losing the GIL to another thread and getting it back.
constexpr size_t kMaxExtentsWithGil = 1024;

// The Python Link object. The bindings keep its endpoint alive with nb::keep_alive.
struct PyLink {
    std::shared_ptr<Link> link;

    // Returns null unless this is a TCP link.
    TcpLink* tcp() const { return dynamic_cast<TcpLink*>(link.get()); }
};

// The Python Endpoint object. It also keeps the arrays behind the registered regions alive.
struct PyEndpoint {
    explicit PyEndpoint(unsigned copy_threads) : endpoint(copy_threads) {}
    ~PyEndpoint() {
        ReleasedGil released;
        endpoint.close();
    }

    Endpoint endpoint;
    std::map<uint32_t, nb::object> memories;
};

}  // namespace kvferry::bindings
