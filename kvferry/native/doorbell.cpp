#include "doorbell.hpp"

#include <sys/mman.h>
#include <sys/stat.h>

#include <algorithm>
#include <cstring>
#include <stdexcept>

namespace kvferry {

namespace {

constexpr uint64_t kMagic = 0x314C4C454246564BULL;  // "KVFBELL1"
constexpr uint32_t kVersion = 1;
constexpr uint32_t kMaxCapacity = 1u << 24;
constexpr size_t kHeaderBytes = 4096;
constexpr int kSeals = F_SEAL_SHRINK | F_SEAL_GROW | F_SEAL_SEAL;

constexpr size_t segment_bytes(uint32_t capacity) { return kHeaderBytes + size_t{capacity} * sizeof(Announcement); }

bool is_valid_capacity(uint32_t capacity) { return capacity > 0 && capacity <= kMaxCapacity && (capacity & (capacity - 1)) == 0; }

}  // namespace

struct DoorbellPreamble {
    uint64_t magic;
    uint32_t version;
    uint32_t capacity;
};

// The counters are written from different CPUs, so each has its own cache line.
struct Doorbell::Header {
    DoorbellPreamble start;
    alignas(64) std::atomic<uint64_t> head;
    alignas(64) std::atomic<uint64_t> tail;
    alignas(64) std::atomic<uint32_t> sleeping;
};
static_assert(std::atomic<uint64_t>::is_always_lock_free && std::atomic<uint32_t>::is_always_lock_free);

std::pair<Fd, Fd> Doorbell::create(uint32_t capacity) {
    if (!is_valid_capacity(capacity)) throw std::invalid_argument("doorbell capacity must be a power of two up to 2^24");
    int fd = memfd_create("kvferry-doorbell", MFD_CLOEXEC | MFD_ALLOW_SEALING);
    if (fd < 0) throw_errno("memfd_create");
    Fd ring(fd);
    const DoorbellPreamble start{kMagic, kVersion, capacity};
    if (ftruncate(fd, static_cast<off_t>(segment_bytes(capacity))) != 0) throw_errno("ftruncate");
    // Allocate up front: a page that cannot be allocated on first access would kill the process.
    int error = posix_fallocate(fd, 0, static_cast<off_t>(segment_bytes(capacity)));
    if (error != 0) throw std::system_error(error, std::generic_category(), "posix_fallocate");
    if (pwrite(fd, &start, sizeof start, 0) != static_cast<ssize_t>(sizeof start)) throw_errno("pwrite");
    if (fcntl(fd, F_ADD_SEALS, kSeals) != 0) throw_errno("fcntl(F_ADD_SEALS)");
    return {std::move(ring), make_event()};
}

Doorbell::Doorbell(int ring_fd, int event_fd) : event_(Fd::copy_of(event_fd)), wake_(make_event()) {
    static_assert(offsetof(Header, head) == 64 && offsetof(Header, tail) == 128 && offsetof(Header, sleeping) == 192);
    int seals = fcntl(ring_fd, F_GET_SEALS);
    struct stat found;
    // Check the seal before the size, so that the file cannot shrink after the size is read.
    if (seals < 0 || (seals & F_SEAL_SHRINK) == 0 || fstat(ring_fd, &found) != 0)
        throw std::invalid_argument("the doorbell descriptor must be a sealed memfd");
    DoorbellPreamble start;
    if (pread(ring_fd, &start, sizeof start, 0) != static_cast<ssize_t>(sizeof start) || start.magic != kMagic ||
        start.version != kVersion || !is_valid_capacity(start.capacity) ||
        static_cast<size_t>(found.st_size) != segment_bytes(start.capacity))
        throw std::invalid_argument("the doorbell memfd holds no ring with a supported version and size");
    void* memory = mmap(nullptr, segment_bytes(start.capacity), PROT_READ | PROT_WRITE, MAP_SHARED | MAP_POPULATE, ring_fd, 0);
    if (memory == MAP_FAILED) throw_errno("mmap");
    header_ = static_cast<Header*>(memory);
    slots_ = reinterpret_cast<Announcement*>(static_cast<uint8_t*>(memory) + kHeaderBytes);
    mask_ = start.capacity - 1;
    head_ = header_->head.load(std::memory_order_acquire);
    tail_ = tail_seen_ = header_->tail.load(std::memory_order_acquire);
}

Doorbell::~Doorbell() { munmap(header_, segment_bytes(capacity())); }

bool Doorbell::ring(const Announcement& announcement) noexcept {
    if (head_ - tail_seen_ > mask_) {
        tail_seen_ = header_->tail.load(std::memory_order_acquire);
        // A corrupt tail beyond the head wraps the difference, so the ring appears full and nothing is overwritten.
        if (head_ - tail_seen_ > mask_) return false;
    }
    slots_[head_ & mask_] = announcement;
    header_->head.store(++head_, std::memory_order_release);
    // Both sides store, fence and then load, so either the producer sees `sleeping` or the consumer sees the new head.
    std::atomic_thread_fence(std::memory_order_seq_cst);
    // Clearing the flag spares the rest of a burst the system call. The consumer sets it again before its next wait.
    if (header_->sleeping.load(std::memory_order_relaxed) != 0) {
        header_->sleeping.store(0, std::memory_order_relaxed);
        signal_event(event_.get());
    }
    return true;
}

size_t Doorbell::drain(Announcement* out, size_t max_count, double seconds) {
    size_t taken = take(out, max_count);
    if (taken > 0 || max_count == 0) return taken;
    const double until = now() + seconds;
    while (true) {
        const double time = now();
        const bool lingers = time - last_received_ < kLingerSeconds;
        if (!lingers) {
            header_->sleeping.store(1, std::memory_order_relaxed);
            std::atomic_thread_fence(std::memory_order_seq_cst);
        }
        taken = take(out, max_count);
        if (taken > 0 || woken_.exchange(false) || !(time < until)) break;
        pollfd events[] = {{event_.get(), POLLIN, 0}, {wake_.get(), POLLIN, 0}};
        const double left = until - time;
        wait_for(events, 2, lingers ? std::min(left, kPollIntervalSeconds) : left);
        for (const pollfd& event : events)
            if (event.revents) clear_event(event.fd);
    }
    header_->sleeping.store(0, std::memory_order_relaxed);
    return taken;
}

void Doorbell::wake() noexcept {
    woken_ = true;
    signal_event(wake_.get());
}

size_t Doorbell::take(Announcement* out, size_t max_count) {
    const uint64_t available = header_->head.load(std::memory_order_acquire) - tail_;
    if (available > uint64_t{mask_} + 1)
        throw std::runtime_error("corrupt doorbell: the ring's head is out of range");
    const size_t count = std::min<size_t>(available, max_count);
    const size_t start = tail_ & mask_;
    const size_t before_end = std::min<size_t>(count, capacity() - start);
    if (count == 0) return 0;
    std::memcpy(out, slots_ + start, before_end * sizeof(Announcement));
    std::memcpy(out + before_end, slots_, (count - before_end) * sizeof(Announcement));
    tail_ += count;
    last_received_ = now();
    header_->tail.store(tail_, std::memory_order_release);
    return count;
}

}  // namespace kvferry
