#include "shm/ring.hpp"

#include <sys/mman.h>
#include <sys/stat.h>

#include <new>

namespace kvferry {

namespace {

constexpr uint32_t kMaxRingBytes = 64u << 20;
constexpr uint32_t kMaxReplies = 1u << 20;

size_t segment_bytes(uint32_t sq_bytes, uint32_t cq_entries) {
    size_t bytes = kRingHeaderBytes + sq_bytes + size_t{cq_entries} * sizeof(Reply);
    return (bytes + 4095) / 4096 * 4096;
}

bool valid_sizes(uint32_t sq_bytes, uint32_t cq_entries) {
    return sq_bytes >= 4 * kMaxNoteBytes && sq_bytes <= kMaxRingBytes && sq_bytes % 64 == 0 && cq_entries >= 16 &&
           cq_entries <= kMaxReplies;
}

}  // namespace

Fd make_ring(uint32_t sq_bytes, uint32_t cq_entries) {
    if (!valid_sizes(sq_bytes, cq_entries))
        throw std::invalid_argument("sq_bytes or cq_entries is out of range, or sq_bytes is not a multiple of 64");
    Fd fd(memfd_create("kvferry-ring", MFD_CLOEXEC | MFD_ALLOW_SEALING));
    if (!fd) throw_errno("memfd_create");
    size_t size = segment_bytes(sq_bytes, cq_entries);
    if (ftruncate(fd.get(), static_cast<off_t>(size)) != 0) throw_errno("ftruncate");
    if (posix_fallocate(fd.get(), 0, static_cast<off_t>(size)) != 0) throw std::bad_alloc();
    if (fcntl(fd.get(), F_ADD_SEALS, F_SEAL_SHRINK | F_SEAL_GROW | F_SEAL_SEAL) != 0) throw_errno("fcntl(F_ADD_SEALS)");
    void* at = mmap(nullptr, kRingHeaderBytes, PROT_READ | PROT_WRITE, MAP_SHARED, fd.get(), 0);
    if (at == MAP_FAILED) throw_errno("mmap");
    auto* head = static_cast<RingHeader*>(at);  // A new memfd is zero-filled, so all positions start at 0.
    head->magic = kRingMagic;
    head->version = kRingVersion;
    head->sq_bytes = sq_bytes;
    head->cq_entries = cq_entries;
    munmap(at, kRingHeaderBytes);
    return fd;
}

RingMap::RingMap(int fd) {
    struct stat status;
    int seals = fcntl(fd, F_GET_SEALS);
    if (fstat(fd, &status) != 0 || seals < 0 || !(seals & F_SEAL_SHRINK))
        throw std::invalid_argument("the ring descriptor must be a sealed memfd");
    size_ = static_cast<size_t>(status.st_size);
    if (size_ < kRingHeaderBytes || size_ > segment_bytes(kMaxRingBytes, kMaxReplies))
        throw std::invalid_argument("the size of the ring memfd is out of range");
    void* at = mmap(nullptr, size_, PROT_READ | PROT_WRITE, MAP_SHARED, fd, 0);
    if (at == MAP_FAILED) throw_errno("mmap");
    base_ = static_cast<uint8_t*>(at);
    head_ = reinterpret_cast<RingHeader*>(base_);
    sq_bytes_ = head_->sq_bytes;  // Read once, because the peer can modify the header.
    cq_entries_ = head_->cq_entries;
    bool compatible = head_->magic == kRingMagic && head_->version == kRingVersion;
    if (!compatible || !valid_sizes(sq_bytes_, cq_entries_) || segment_bytes(sq_bytes_, cq_entries_) != size_) {
        munmap(base_, size_);
        throw std::invalid_argument("the ring has an invalid header or an unsupported version");
    }
}

RingMap::~RingMap() { munmap(base_, size_); }

bool CommandWriter::has_room(uint64_t size) {
    uint64_t bytes = ring_.sq_bytes();
    auto fits = [&] { return head_ - cached_tail_ <= bytes && size <= bytes - (head_ - cached_tail_); };
    if (fits()) return true;
    cached_tail_ = ring_.head().sq_tail.load(std::memory_order_acquire);
    return fits();
}

uint8_t* CommandWriter::reserve(size_t body) {
    uint64_t size = (sizeof(Command) + body + 7) / 8 * 8;
    uint64_t bytes = ring_.sq_bytes();
    uint64_t to_end = bytes - head_ % bytes;
    uint64_t padding = size <= to_end ? 0 : to_end;
    if (!has_room(size + padding)) return nullptr;
    if (padding) {
        if (padding >= sizeof(Command)) {
            Command pad{};
            pad.magic_or_size = static_cast<uint32_t>(padding);
            pad.kind = Kind::pad;
            memcpy(ring_.sq() + head_ % bytes, &pad, sizeof pad);
        } else {  // No room for a command: write only a size, which the reader treats as padding.
            uint32_t pad_size = static_cast<uint32_t>(padding);
            memcpy(ring_.sq() + head_ % bytes, &pad_size, sizeof pad_size);
        }
        head_ += padding;
    }
    reserved_ = size;
    return ring_.sq() + head_ % bytes;
}

bool CommandWriter::publish() {
    uint32_t size = static_cast<uint32_t>(reserved_);
    memcpy(ring_.sq() + head_ % ring_.sq_bytes(), &size, sizeof size);
    head_ += reserved_;
    ring_.head().sq_head.store(head_, std::memory_order_release);
    std::atomic_thread_fence(std::memory_order_seq_cst);  // Publish the position before checking for a sleeper.
    return ring_.head().sq_waiting.load(std::memory_order_relaxed) != awake && ring_.head().sq_waiting.exchange(awake) != awake;
}

bool ReplyReader::take(Reply& reply) {
    uint64_t head = ring_.head().cq_head.load(std::memory_order_acquire);
    if (head == tail_) return false;
    if (head - tail_ > ring_.cq_entries()) {
        broken_ = true;
        return false;
    }
    memcpy(&reply, ring_.cq() + tail_ % ring_.cq_entries(), sizeof reply);
    ring_.head().cq_tail.store(++tail_, std::memory_order_release);
    return true;
}

void CommandReader::advance(uint32_t size) {
    uint64_t tail = tail_.load(std::memory_order_relaxed) + size;
    tail_.store(tail, std::memory_order_relaxed);
    ring_.head().sq_tail.store(tail, std::memory_order_release);
}

CommandReader::Taken CommandReader::take(Command& command, std::vector<uint8_t>& body, bool only_writes) {
    uint64_t bytes = ring_.sq_bytes();
    while (true) {
        uint64_t tail = tail_.load(std::memory_order_relaxed);
        uint64_t filled = ring_.head().sq_head.load(std::memory_order_acquire) - tail;
        if (!filled) return Taken::none;
        uint64_t at = tail % bytes, to_end = bytes - at;
        if (filled > bytes || tail % 8 || filled < 8) return Taken::malformed;
        uint32_t size;
        memcpy(&size, ring_.sq() + at, sizeof size);
        if (size < 8 || size % 8 || size > filled || size > to_end) return Taken::malformed;
        if (size >= sizeof(Command)) {
            memcpy(&command, ring_.sq() + at, sizeof command);
            command.magic_or_size = size;
            if (command.kind != Kind::pad) {
                if (only_writes && command.kind != Kind::write) return Taken::none;
                if (size > kMaxEntryBytes + kMaxNoteBytes) return Taken::malformed;
                body.resize(size - sizeof command);
                if (!body.empty()) memcpy(body.data(), ring_.sq() + at + sizeof command, body.size());
                advance(size);
                return Taken::command;
            }
        }
        if (size != to_end) return Taken::malformed;  // Padding must extend to the end of the ring.
        advance(size);
    }
}

bool ReplyWriter::put(const Reply& reply, bool last, bool& wake) {
    RingHeader& head = ring_.head();
    if (head_ - cached_tail_ + 1 >= ring_.cq_entries() / 2) cached_tail_ = head.cq_tail.load(std::memory_order_acquire);
    uint64_t unread = head_ - cached_tail_;
    if (unread >= ring_.cq_entries()) return false;
    memcpy(ring_.cq() + head_ % ring_.cq_entries(), &reply, sizeof reply);
    head.cq_head.store(++head_, std::memory_order_release);
    std::atomic_thread_fence(std::memory_order_seq_cst);
    uint32_t waiting = head.cq_waiting.load(std::memory_order_acquire);  // It publishes cq_wake_at.
    bool wanted = waiting == on_any || (waiting != awake && (last || unread + 1 >= ring_.cq_entries() / 2)) ||
                  (waiting == on_count && head_ >= head.cq_wake_at.load(std::memory_order_relaxed));
    wake = wanted && head.cq_waiting.exchange(awake) != awake;
    return true;
}

}  // namespace kvferry
