#include "common/peer_mapping.hpp"

#include <linux/magic.h>
#include <sys/mman.h>
#include <sys/stat.h>
#include <sys/vfs.h>

#include <algorithm>

#include "common/system.hpp"

// The wheel is built with headers that predate Linux 5.14, but usually runs on a newer kernel. An older one returns EINVAL.
#ifndef MADV_POPULATE_READ
#define MADV_POPULATE_READ 22
#endif

namespace kvferry {

namespace {

constexpr uint64_t kMinPageBytes = 4096;
// Mapping a chunk takes about as long as pread loses on this many scattered pages.
constexpr uint64_t kMinPagesToMap = 128;
// Unmapping this many chunks holds the address space's lock for about a millisecond.
constexpr uint64_t kChunksPerUnmap = 16;

bool is_fully_allocated(const struct stat& status) { return status.st_blocks * 512 >= status.st_size; }

bool has_huge_pages(int fd) {
    struct statfs system;
    return fstatfs(fd, &system) == 0 && static_cast<uint32_t>(system.f_type) == HUGETLBFS_MAGIC;
}

// mincore reports every page as resident under gVisor, and for a file that this process may not write. Asking about a page
// beyond the end of the file reveals that.
bool is_mincore_truthful(int fd, off_t file_bytes) {
    auto page = static_cast<off_t>(sysconf(_SC_PAGESIZE));
    constexpr off_t kMargin = off_t{1} << 30;  // A transparent huge page can extend beyond the end.
    void* at = mmap(nullptr, 1, PROT_READ, MAP_SHARED, fd, file_bytes / page * page + kMargin);
    if (at == MAP_FAILED) return false;
    unsigned char is_resident = 1;
    mincore(at, 1, &is_resident);
    munmap(at, 1);
    return !(is_resident & 1);
}

}  // namespace

// Owns a range of the address space. Without MAP_NORESERVE, the kernel would reserve huge pages for the holes of a file.
struct PeerMapping::Area {
    Area(uint64_t size, int protection, int flags, int fd) : size(size) {
        void* at = mmap(nullptr, size, protection, flags | MAP_NORESERVE, fd, 0);
        if (at == MAP_FAILED) throw_errno("mmap");
        base = static_cast<uint8_t*>(at);
    }
    ~Area() { munmap(base, size); }
    Area(const Area&) = delete;

    uint8_t* base;
    const uint64_t size;
};

PeerMapping::PeerMapping(int fd, uint64_t size) : fd_(fd) {
    // Never map a file that its owner can truncate: a later access would raise SIGBUS.
    int seals = fcntl(fd, F_GET_SEALS);
    if (seals < 0 || !(seals & F_SEAL_SHRINK))
        throw std::invalid_argument("a mapped peer region must be a memfd sealed against shrinking");
    struct stat status;
    if (fstat(fd, &status) != 0) throw_errno("fstat");
    auto file_bytes = static_cast<uint64_t>(status.st_size);
    if (file_bytes < size) throw std::system_error(EINVAL, std::generic_category(), "the peer's file is smaller than its region");
    if (file_bytes == 0) return;
    // Map the whole file, because a huge-page mapping cannot be unmapped at an arbitrary length.
    file_ = std::make_unique<Area>(file_bytes, PROT_READ, MAP_SHARED, fd);
    table_ = std::make_unique<Area>(file_bytes / kChunkBytes + 1, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1);
    states_ = reinterpret_cast<std::atomic<uint8_t>*>(table_->base);
    // Huge pages need hardly any page tables, and mincore reports only those that this process has mapped.
    bool is_huge = has_huge_pages(fd);
    max_chunks_ = is_huge ? UINT64_MAX : max_mapped_bytes / kChunkBytes;
    is_dense_ = is_fully_allocated(status);
    can_trust_mincore_ = !is_dense_ && !is_huge && is_mincore_truthful(fd, status.st_size);
    // Best effort: most kernels disable this for shared memory. In a sparse file, it would let khugepaged fill holes.
    if (is_dense_) madvise(file_->base, file_bytes, MADV_HUGEPAGE);
}

// One munmap of many pages would block every mmap of the process, so they are dropped in steps first.
PeerMapping::~PeerMapping() {
    if (num_chunks_ <= kChunksPerUnmap) return;
    uint64_t start = 0;
    uint64_t num_mapped = 0;
    for (uint64_t chunk = 0; chunk < file_->size / kChunkBytes; ++chunk) {
        if (states_[chunk].load(std::memory_order_relaxed) != kMapped || ++num_mapped % kChunksPerUnmap) continue;
        uint64_t end = (chunk + 1) * kChunkBytes;
        madvise(file_->base + start, end - start, MADV_DONTNEED);
        start = end;
    }
}

const uint8_t* PeerMapping::base() const { return file_ ? file_->base : nullptr; }

// Counts a read of `nbytes` that starts in `chunk`, and maps the chunk if that is due. Returns whether it is mapped.
bool PeerMapping::count_read(uint64_t chunk, uint64_t nbytes) {
    if (num_chunks_.load(std::memory_order_relaxed) >= max_chunks_) return false;
    std::atomic<uint8_t>& state = states_[chunk];
    uint8_t seen = state.load(std::memory_order_relaxed);
    if (seen >= kMapping) return seen == kMapped;
    uint64_t num_pages = seen + (nbytes + kMinPageBytes - 1) / kMinPageBytes;
    uint8_t next = num_pages < kMinPagesToMap ? static_cast<uint8_t>(num_pages) : kMapping;
    // A thread that loses this race reads with pread, and its pages go uncounted.
    if (!state.compare_exchange_strong(seen, next) || next != kMapping) return false;
    bool is_mapped = try_map(chunk);
    state = is_mapped ? kMapped : 0;  // A store that is still growing may have filled the chunk by the next attempt.
    return is_mapped;
}

bool PeerMapping::try_map(uint64_t chunk) {
    uint64_t offset = chunk * kChunkBytes;
    uint64_t length = std::min(kChunkBytes, file_->size - offset);
    if (!is_backed(offset, length)) return false;
    madvise(file_->base + offset, length, MADV_POPULATE_READ);  // Best effort: page faults do the same, more slowly.
    ++num_chunks_;
    return true;
}

bool PeerMapping::is_backed(uint64_t offset, uint64_t length) const {
    if (is_dense_) return true;
    struct stat status;
    if (!can_trust_mincore_) return fstat(fd_, &status) == 0 && is_fully_allocated(status);
    unsigned char pages[kChunkBytes / kMinPageBytes];
    if (mincore(file_->base + offset, length, pages) != 0) return false;
    auto page = static_cast<uint64_t>(sysconf(_SC_PAGESIZE));
    return std::all_of(pages, pages + (length + page - 1) / page, [](unsigned char flags) { return flags & 1; });
}

}  // namespace kvferry
