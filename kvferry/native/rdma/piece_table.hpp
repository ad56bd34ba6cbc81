// The memory registrations (MRs) of one local region on one RDMA device.
//
// A growing region replaces its MRs while transfers run. A transfer keeps the version with which it began, and Python
// deregisters a replaced MR only once no version that has it is left.
#pragma once
#include <algorithm>
#include <memory>
#include <mutex>
#include <vector>

#include "rdma/verbs.hpp"

namespace kvferry {

// What a target needs to give access to a piece of host memory. `address` is that of the piece's first byte.
struct HostMr {
    ibv_mr* mr;
    uint64_t address;
    uint32_t rkey;
};

// One version of a region's pieces. They ascend in both their starts and their ends. Neighbours in host memory overlap by
// kMaxSliceBytes, so that every extent lies within one piece and no initiator has to split it.
struct Pieces {
    LocalKeys keys;
    std::vector<HostMr> mrs;  // One for each of `keys`, or none if the pieces are only for sending.
};

// Thread-safe.
class PieceTable {
public:
    explicit PieceTable(Pieces pieces = {}) : current_(std::make_shared<const Pieces>(std::move(pieces))) {}

    // Returns the current version. Keep it for as long as a work request, a memory window or a peer may use its keys.
    std::shared_ptr<const Pieces> get() {
        std::lock_guard lock(mutex_);
        return current_;
    }
    void replace(Pieces pieces) {
        auto next = std::make_shared<const Pieces>(std::move(pieces));
        std::lock_guard lock(mutex_);
        auto is_gone = [](const std::weak_ptr<const Pieces>& version) { return version.expired(); };
        replaced_.erase(std::remove_if(replaced_.begin(), replaced_.end(), is_gone), replaced_.end());
        replaced_.push_back(current_);
        current_ = std::move(next);
    }
    // Returns the lkeys of the replaced versions that are still in use.
    std::vector<uint32_t> list_held_keys() {
        std::lock_guard lock(mutex_);
        std::vector<uint32_t> keys;
        for (auto& each : replaced_) {
            auto version = each.lock();
            if (!version) continue;
            for (const RemoteRange& piece : version->keys) keys.push_back(piece.key);
        }
        return keys;
    }

private:
    std::mutex mutex_;
    std::shared_ptr<const Pieces> current_;
    std::vector<std::weak_ptr<const Pieces>> replaced_;
};

using PieceTables = std::vector<std::shared_ptr<PieceTable>>;  // By region ID.

// A region as the target of a rail exposes it: the MRs of host memory, or the writable pieces of device memory with the
// rkeys of their dma-bufs. Both are empty if the region is not registered on the rail's device.
struct ServedRegion {
    std::shared_ptr<PieceTable> host;
    std::vector<RemoteRange> device;
};

}  // namespace kvferry
