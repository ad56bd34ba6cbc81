// Result codes for batches, slices and calls. The values match kvferry.native.status.
#pragma once
#include <cstdint>

namespace kvferry {

enum class Status : uint8_t {
    ok = 0,
    busy = 1,
    out_of_range = 2,
    not_registered = 3,
    overlap = 4,
    stale_window = 5,
    outside_window = 6,
    cancelled = 7,
    deadline = 8,
    peer_lost = 9,
    malformed = 10,
    source_lost = 11,
    damaged = 12,
};

constexpr uint8_t kNumStatuses = 13;
// Returns whether a peer may send this value as a status.
constexpr bool is_status(uint8_t number) { return number < kNumStatuses && number != static_cast<uint8_t>(Status::busy); }

}  // namespace kvferry
