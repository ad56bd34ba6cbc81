#if KVFERRY_VERBS
#include "rdma/verbs_dry_run.hpp"

#include <algorithm>
#include <array>

namespace kvferry {

bool post_writes(const Route& route, const uint64_t* local, const uint64_t* remote, const uint64_t* lengths, size_t count,
                 PostSend post_send) {
    ibv_context provider{};
    provider.ops.post_send = post_send;
    ibv_qp qp{};
    qp.context = &provider;
    thread_local Chain chain(kSliceExtents);  // Reused between calls, as in VerbsLink.
    std::array<Extent, kSliceExtents> extents;
    for (size_t first = 0; first < count; first += extents.size()) {
        size_t num_extents = std::min(count - first, extents.size());
        for (size_t i = 0; i < num_extents; ++i) extents[i] = {local[first + i], remote[first + i], lengths[first + i]};
        if (!chain.fill(route, 1, extents.data(), static_cast<uint32_t>(num_extents))) return false;
        post_chain(&qp, chain.linked());
    }
    return true;
}

}  // namespace kvferry
#endif
