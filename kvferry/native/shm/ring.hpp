// The shared-memory ring between an initiator and a target on the same host.
//
// The segment holds a header page, the submission queue (sq) of commands and the completion queue (cq) of replies.
// Positions increase monotonically and each has one writer. Neither side trusts the other: entries are copied out and
// then validated.
//
// Fetching a cache line that another CPU wrote takes 0.1 to 0.3 us. Writers therefore cache the peer's position until
// space runs low, and frequently read words are stored only when their value changes.
#pragma once
#include <atomic>
#include <cstdint>
#include <cstring>
#include <vector>

#include "common/frames.hpp"
#include "common/system.hpp"

namespace kvferry {

constexpr uint64_t kRingMagic = 0x31474E495246564B;  // "KVFRING1"
constexpr uint32_t kRingVersion = 1;
constexpr size_t kRingHeaderBytes = 4096;
constexpr uint32_t kMaxEntryBytes = sizeof(Command) + kSliceExtents * sizeof(Extent);
static_assert(kMaxNoteBytes <= (64u << 10));

// When a sleeping side wants a wake-up. on_any: any entry. on_last: the reply that ends a batch. on_count: that reply,
// or cq_head reaching cq_wake_at.
enum WakeCondition : uint32_t { awake = 0, on_any = 1, on_last = 2, on_count = 3 };

struct RingHeader {
    uint64_t magic;
    uint32_t version;
    uint32_t sq_bytes;
    uint32_t cq_entries;
    alignas(64) std::atomic<uint64_t> sq_head;
    alignas(64) std::atomic<uint64_t> sq_tail;
    alignas(64) std::atomic<uint32_t> sq_waiting;
    alignas(64) std::atomic<uint64_t> cq_head;
    alignas(64) std::atomic<uint64_t> cq_tail;
    alignas(64) std::atomic<uint32_t> cq_waiting;
    alignas(64) std::atomic<uint32_t> abandoned;
    alignas(64) std::atomic<uint64_t> cancelled[kOpSlots];
    // Set by the initiator: the cq position at which to wake it.
    alignas(64) std::atomic<uint64_t> cq_wake_at;
    // The CPU on which the initiator is spinning, or 0 while it sleeps. The target's dedicated thread migrates away
    // from it.
    std::atomic<uint32_t> initiator_cpu;
    // Set by the target: its serving thread's LivenessFutex (0 if unsupported) and that thread's CPU (0 while it
    // sleeps).
    alignas(64) std::atomic<uint32_t> target_liveness;
    std::atomic<uint32_t> target_cpu;
};
static_assert(sizeof(RingHeader) <= kRingHeaderBytes);
static_assert(offsetof(RingHeader, sq_head) == 64 && offsetof(RingHeader, sq_waiting) == 192 &&
              offsetof(RingHeader, cq_tail) == 320);
static_assert(offsetof(RingHeader, abandoned) == 448 && offsetof(RingHeader, cancelled) == 512);
static_assert(offsetof(RingHeader, cq_wake_at) == 2560);
static_assert(offsetof(RingHeader, target_liveness) == 2624);
static_assert(std::atomic<uint64_t>::is_always_lock_free);

inline void store_if_changed(std::atomic<uint32_t>& word, uint32_t value) {
    if (word.load(std::memory_order_relaxed) != value) word.store(value, std::memory_order_relaxed);
}

// Creates a sealed ring segment and returns its memfd.
Fd make_ring(uint32_t sq_bytes, uint32_t cq_entries);

// A mapping of a ring segment. The constructor throws if the segment is invalid.
class RingMap {
public:
    explicit RingMap(int fd);
    ~RingMap();
    RingMap(const RingMap&) = delete;

    RingHeader& head() const { return *head_; }
    uint32_t sq_bytes() const { return sq_bytes_; }
    uint32_t cq_entries() const { return cq_entries_; }
    uint8_t* sq() const { return base_ + kRingHeaderBytes; }
    Reply* cq() const { return reinterpret_cast<Reply*>(base_ + kRingHeaderBytes + sq_bytes_); }

private:
    uint8_t* base_ = nullptr;
    size_t size_ = 0;
    RingHeader* head_ = nullptr;
    uint32_t sq_bytes_ = 0;
    uint32_t cq_entries_ = 0;
};

// The initiator uses CommandWriter and ReplyReader.
class CommandWriter {
public:
    explicit CommandWriter(RingMap& ring) : ring_(ring) {}
    // Reserves space for a command followed by `body` bytes. Returns null if the ring is full.
    uint8_t* reserve(size_t body);
    // Publishes the reserved command. Returns true if the caller must wake the target.
    bool publish();

private:
    bool has_room(uint64_t size);

    RingMap& ring_;
    uint64_t head_ = 0;
    uint64_t cached_tail_ = 0;  // The target's read position when last loaded.
    uint64_t reserved_ = 0;
};

class ReplyReader {
public:
    explicit ReplyReader(RingMap& ring) : ring_(ring) {}
    bool take(Reply& reply);
    bool is_empty() const { return ring_.head().cq_head.load(std::memory_order_acquire) == tail_; }
    bool broken() const { return broken_; }
    uint64_t taken() const { return tail_; }

private:
    RingMap& ring_;
    uint64_t tail_ = 0;
    bool broken_ = false;
};

// The target uses CommandReader and ReplyWriter.
class CommandReader {
public:
    enum class Taken { none, command, malformed };
    explicit CommandReader(RingMap& ring) : ring_(ring) {}
    // Copies the next command and its body out of the ring. With `only_writes`, leaves any other command in place and
    // returns `none`. Callers must serialize.
    Taken take(Command& command, std::vector<uint8_t>& body, bool only_writes);
    // Thread-safe.
    bool is_empty() const {
        return ring_.head().sq_head.load(std::memory_order_acquire) == tail_.load(std::memory_order_relaxed);
    }

private:
    void advance(uint32_t size);

    RingMap& ring_;
    std::atomic<uint64_t> tail_{0};
};

class ReplyWriter {
public:
    explicit ReplyWriter(RingMap& ring) : ring_(ring) {}
    // Appends a reply and sets `wake` if the caller must wake the initiator. Returns false if the queue is full, which
    // is a protocol violation by the initiator.
    bool put(const Reply& reply, bool last, bool& wake);
    // The total number of replies written, and whether the initiator has consumed a given number of them.
    uint64_t written() const { return head_; }
    bool is_read(uint64_t written) const { return ring_.head().cq_tail.load(std::memory_order_acquire) >= written; }

private:
    RingMap& ring_;
    uint64_t head_ = 0;
    uint64_t cached_tail_ = 0;  // The initiator's read position when last loaded.
};

}  // namespace kvferry
