// The memory that transfers access: reference-counted local regions and read-only views of a peer's regions.
#pragma once
#include <sys/types.h>

#include <condition_variable>
#include <cstdint>
#include <memory>
#include <mutex>
#include <string>
#include <unordered_map>
#include <vector>

#include "common/frames.hpp"
#include "common/peer_mapping.hpp"
#include "common/status.hpp"
#include "common/system.hpp"

namespace kvferry {

struct Region {
    uint32_t id;
    uint8_t* base;
    uint64_t size;
    bool on_device = false;  // The CPU cannot access it.
    bool closed = false;
    int num_refs = 0;

    bool contains(uint64_t offset, uint64_t length) const { return offset <= size && length <= size - offset; }
};

// Faults in local memory, as far as the kernel can. With scattered 4 KiB pages, faults cost a transfer as much as its copies.
void prefault(uint8_t* base, uint64_t size);

// The registry of local regions. IDs are never reused.
class Regions {
public:
    uint32_t add(uint8_t* base, uint64_t size);
    uint32_t add_device(uint64_t iova, uint64_t size);

    // Takes a reference that keeps the region registered. Returns null if the region is unknown or closed.
    Region* acquire(uint32_t id);
    void release(Region* region);

    // Rejects new references and waits for existing ones. Removes the region and returns true if they end within
    // `seconds`.
    bool close(uint32_t id, double seconds, bool& known);

private:
    uint32_t insert(Region region);

    std::mutex mutex_;
    std::condition_variable unused_;
    uint32_t next_ = 0;
    std::unordered_map<uint32_t, std::unique_ptr<Region>> regions_;
};

// An RAII reference to a region.
class RegionRef {
public:
    RegionRef() = default;
    RegionRef(Regions& regions, uint32_t id) : regions_(&regions), region_(regions.acquire(id)) {}
    RegionRef(const RegionRef&) = delete;
    RegionRef& operator=(const RegionRef&) = delete;
    RegionRef(RegionRef&& other) noexcept : regions_(other.regions_), region_(other.region_) { other.region_ = nullptr; }
    RegionRef& operator=(RegionRef&& other) noexcept {
        reset();
        regions_ = other.regions_;
        region_ = other.region_;
        other.region_ = nullptr;
        return *this;
    }
    ~RegionRef() { reset(); }
    void reset() {
        if (region_) regions_->release(region_);
        region_ = nullptr;
    }
    explicit operator bool() const { return region_ != nullptr; }
    Region* operator->() const { return region_; }

private:
    Regions* regions_ = nullptr;
    Region* region_ = nullptr;
};

// A read-only view of a region that belongs to another process on this host.
class PeerMemory {
public:
    enum class Source { mapped = 0, file = 1, process = 2 };

    // The caller keeps ownership of `fd`. Throws std::invalid_argument or std::system_error if it cannot be mapped.
    PeerMemory(Source source, int fd, pid_t pid, uint64_t address, uint64_t size);
    ~PeerMemory();
    PeerMemory(const PeerMemory&) = delete;

    uint64_t size() const { return size_; }
    bool contains(uint64_t offset, uint64_t length) const { return offset <= size_ && length <= size_ - offset; }

    // Copies extents, already bounds-checked by the caller, to `dst`. Returns source_lost if the peer's memory is gone.
    Status copy(uint8_t* dst, const Extent* extents, size_t count) const;

private:
    Status copy_mapped(uint8_t* dst, const Extent* extents, size_t count) const;
    Status copy_file(uint8_t* dst, const Extent* extents, size_t count) const;
    Status copy_process(uint8_t* dst, const Extent* extents, size_t count) const;

    Source source_;
    Fd fd_;
    pid_t pid_;
    uint64_t address_;
    uint64_t size_;
    std::unique_ptr<PeerMapping> mapping_;
};

using PeerMemories = std::vector<std::unique_ptr<PeerMemory>>;

}  // namespace kvferry
