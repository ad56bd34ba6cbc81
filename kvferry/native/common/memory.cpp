#include "common/memory.hpp"

#include <sys/mman.h>
#include <sys/uio.h>

#include <algorithm>
#include <chrono>
#include <thread>

#include "common/copying.hpp"

// The wheel is built with headers that predate Linux 5.14, but usually runs on a newer kernel. An older one returns EINVAL.
#ifndef MADV_POPULATE_WRITE
#define MADV_POPULATE_WRITE 23
#endif

namespace kvferry {

void prefault(uint8_t* base, uint64_t size) {
    uint64_t page = static_cast<uint64_t>(sysconf(_SC_PAGESIZE));
    uint64_t first = (reinterpret_cast<uint64_t>(base) + page - 1) / page * page;
    uint64_t last = (reinterpret_cast<uint64_t>(base) + size) / page * page;
    if (first < last) madvise(reinterpret_cast<void*>(first), last - first, MADV_POPULATE_WRITE);
}

uint32_t Regions::add(uint8_t* base, uint64_t size) {
    return insert({0, base, size});
}

uint32_t Regions::add_device(uint64_t iova, uint64_t size) {
    return insert({0, reinterpret_cast<uint8_t*>(iova), size, true});
}

uint32_t Regions::insert(Region region) {
    std::lock_guard lock(mutex_);
    region.id = next_++;
    regions_[region.id] = std::make_unique<Region>(region);
    return region.id;
}

Region* Regions::acquire(uint32_t id) {
    std::lock_guard lock(mutex_);
    auto found = regions_.find(id);
    if (found == regions_.end() || found->second->closed) return nullptr;
    ++found->second->num_refs;
    return found->second.get();
}

void Regions::release(Region* region) {
    std::lock_guard lock(mutex_);
    if (--region->num_refs == 0 && region->closed) unused_.notify_all();
}

bool Regions::close(uint32_t id, double seconds, bool& known) {
    std::unique_lock lock(mutex_);
    auto found = regions_.find(id);
    known = found != regions_.end();
    if (!known) return true;
    found->second->closed = true;
    auto unused = [&] { return regions_.at(id)->num_refs == 0; };
    if (!unused_.wait_for(lock, std::chrono::duration<double>(std::clamp(seconds, 0.0, 1e6)), unused)) return false;
    regions_.erase(id);
    return true;
}

PeerMemory::PeerMemory(Source source, int fd, pid_t pid, uint64_t address, uint64_t size)
    : source_(source), pid_(pid), address_(address), size_(size) {
    if (source_ == Source::process) return;
    fd_ = Fd::copy_of(fd);
    if (source_ == Source::mapped) mapping_ = std::make_unique<PeerMapping>(fd_.get(), size_);
}

// If the peer has died, dropping the last reference to its file frees all of its pages. That takes seconds for a
// store, and the caller may hold the GIL or serve other links.
PeerMemory::~PeerMemory() {
    constexpr uint64_t kMaxInlineBytes = 32 << 20;
    if (!fd_ || size_ <= kMaxInlineBytes) return;
    if (mapping_) fd_.reset();  // The mapping refers to the file too.
    try {
        std::thread([mapping = std::move(mapping_), fd = std::move(fd_)] {}).detach();
    } catch (const std::system_error&) {  // No thread can be started, so this one has released the file.
    }
}

Status PeerMemory::copy(uint8_t* dst, const Extent* extents, size_t count) const {
    switch (source_) {
        case Source::mapped: return copy_mapped(dst, extents, count);
        case Source::file: return copy_file(dst, extents, count);
        case Source::process: return copy_process(dst, extents, count);
    }
    return Status::malformed;
}

Status PeerMemory::copy_mapped(uint8_t* dst, const Extent* extents, size_t count) const {
    size_t first = 0;  // The extents from here on are mapped, and have not been copied yet.
    for (size_t i = 0; i < count; ++i) {
        if (mapping_->prepare_read(extents[i].src, extents[i].length)) continue;
        copy_extents(dst, mapping_->base(), extents + first, i - first);
        first = i + 1;
        if (Status status = copy_file(dst, extents + i, 1); status != Status::ok) return status;
    }
    if (mapping_->base()) copy_extents(dst, mapping_->base(), extents + first, count - first);
    return Status::ok;
}

Status PeerMemory::copy_file(uint8_t* dst, const Extent* extents, size_t count) const {
    for (size_t i = 0; i < count; ++i) {
        Extent e = extents[i];
        while (e.length) {
            ssize_t done = pread(fd_.get(), dst + e.dst, e.length, static_cast<off_t>(e.src));
            if (done < 0 && errno == EINTR) continue;
            if (done <= 0) return Status::source_lost;
            e.src += static_cast<uint64_t>(done), e.dst += static_cast<uint64_t>(done), e.length -= static_cast<uint64_t>(done);
        }
    }
    return Status::ok;
}

Status PeerMemory::copy_process(uint8_t* dst, const Extent* extents, size_t count) const {
    constexpr size_t kBatch = 512;
    iovec local[kBatch], remote[kBatch];
    for (size_t first = 0; first < count; first += kBatch) {
        size_t n = std::min(kBatch, count - first);
        ssize_t wanted = 0;
        for (size_t i = 0; i < n; ++i) {
            const Extent& e = extents[first + i];
            local[i] = {dst + e.dst, e.length};
            remote[i] = {reinterpret_cast<void*>(address_ + e.src), e.length};
            wanted += static_cast<ssize_t>(e.length);
        }
        ssize_t done;
        do done = process_vm_readv(pid_, local, n, remote, n, 0);
        while (done < 0 && errno == EINTR);
        if (done != wanted) return Status::source_lost;
    }
    return Status::ok;
}

}  // namespace kvferry
