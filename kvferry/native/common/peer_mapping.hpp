// Maps a same-host peer's sealed memfd in chunks, each once enough has been read from it to pay for its page table.
//
// Opening a mapping costs the same for any size of file. The caller reads all other chunks with pread, which takes two to four
// times as long as a copy, but needs no page table and allocates nothing for a hole. A hole that is read through a mapping
// would be allocated, and charged to this process. Thread-safe.
#pragma once
#include <atomic>
#include <cstdint>
#include <memory>

namespace kvferry {

class PeerMapping {
public:
    // Limits what later mappings map, and so their page tables, which take 2 MiB per GiB. Only tests change it.
    static inline std::atomic<uint64_t> max_mapped_bytes{uint64_t{64} << 30};

    // Borrows `fd`, whose first `size` bytes may be read. Throws std::invalid_argument or std::system_error.
    PeerMapping(int fd, uint64_t size);
    ~PeerMapping();
    PeerMapping(const PeerMapping&) = delete;

    const uint8_t* base() const;
    // Records a read of these bytes, and returns whether they may be copied from base().
    bool prepare_read(uint64_t offset, uint64_t length) {
        for (uint64_t end = offset + length; offset < end;) {
            uint64_t chunk = offset / kChunkBytes;
            uint64_t next = (chunk + 1) * kChunkBytes;
            bool is_mapped = states_[chunk].load(std::memory_order_relaxed) == kMapped;
            if (!is_mapped && !count_read(chunk, end - offset)) return false;
            offset = next;
        }
        return true;
    }

private:
    static constexpr uint64_t kChunkBytes = 2 << 20;  // What one page table maps.
    // The state of a chunk is one of these two, or else the number of pages that have been read from it.
    static constexpr uint8_t kMapping = 254;
    static constexpr uint8_t kMapped = 255;

    struct Area;

    bool count_read(uint64_t chunk, uint64_t nbytes);
    bool try_map(uint64_t chunk);
    bool is_backed(uint64_t offset, uint64_t length) const;

    const int fd_;
    std::unique_ptr<Area> file_;
    std::unique_ptr<Area> table_;  // Holds states_. The kernel backs only the parts that are used.
    std::atomic<uint8_t>* states_ = nullptr;
    uint64_t max_chunks_ = 0;
    std::atomic<uint64_t> num_chunks_{0};
    bool is_dense_ = false;
    bool can_trust_mincore_ = false;
};

}  // namespace kvferry
