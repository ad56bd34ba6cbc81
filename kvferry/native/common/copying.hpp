// Scatter/gather copies and checksums over memory mapped in this process.
#pragma once
#include <atomic>
#include <cstddef>
#include <cstdint>
#include <vector>

#include "common/frames.hpp"

namespace kvferry {

// Extents of at least this size are written with non-temporal stores.
constexpr size_t kStreamBytes = 1024;
// A single extent of up to this size uses memcpy instead. Its caller is latency-bound and usually reads the data next,
// so bypassing the cache would slow down both the copy and that read.
constexpr size_t kSingleCopyBytes = 8192;

// Copies all extents. The stores are ordered before any later release operation by the calling thread.
void copy_extents(uint8_t* dst, const uint8_t* src, const Extent* extents, size_t count, size_t stream_bytes = kStreamBytes);

// Computes `count` XXH3-64 digests. Digest i covers the concatenation of extents [ends[i - 1], ends[i]).
void checksum_extents(const uint8_t* memory, const uint64_t* offsets, const uint64_t* lengths, const uint64_t* ends, size_t count,
                      uint64_t* digests);

// Computes the same digests in steps, while the later extents of each are still being written. Not thread-safe.
class Hasher {
public:
    Hasher(std::vector<uint64_t> offsets, std::vector<uint64_t> lengths, const std::vector<uint64_t>& ends);
    Hasher(const Hasher&) = delete;
    ~Hasher();

    // Returns the end of the last extent in memory.
    uint64_t limit() const { return limit_; }
    // Returns the bytes that have not been hashed. Any thread may call this.
    uint64_t count_remaining() const { return num_remaining_.load(std::memory_order_relaxed); }
    // Extends each digest to the first `done` of `total` equal parts of its bytes. Returns false if it stopped early,
    // after `max_bytes`.
    bool advance(const uint8_t* memory, uint32_t done, uint32_t total, uint64_t max_bytes = UINT64_MAX);
    std::vector<uint64_t> get_digests() const;

private:
    struct Digest;

    std::vector<uint64_t> offsets_, lengths_;  // What remains of each extent.
    std::vector<Digest> digests_;
    uint64_t limit_ = 0;
    std::atomic<uint64_t> num_remaining_{0};
};

}  // namespace kvferry
