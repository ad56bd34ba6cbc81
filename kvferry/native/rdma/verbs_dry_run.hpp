// Builds and posts RDMA work requests without a device, for tests and for benchmarking the posting cost.
#pragma once
#include "rdma/verbs.hpp"

namespace kvferry {

using PostSend = decltype(ibv_context_ops::post_send);

// Passes writes of `count` pages to `post_send` in chains of up to kSliceExtents. Returns false if a page is outside
// the route's ranges.
bool post_writes(const Route& route, const uint64_t* local, const uint64_t* remote, const uint64_t* lengths, size_t count,
                 PostSend post_send);

}  // namespace kvferry
