// A single-producer, single-consumer ring in shared memory, through which one process announces written pages to
// another.
//
// The segment is a sealed memfd with a 4096-byte header followed by 32-byte announcements, all little-endian:
//   @0    u64 magic     "KVFBELL1"
//   @8    u32 version
//   @12   u32 capacity  a power of two
//   @64   u64 head      total announcements produced
//   @128  u64 tail      total announcements consumed
//   @192  u32 sleeping  set while the consumer blocks on the eventfd; the producer clears it before signaling
#pragma once
#include <atomic>
#include <cstddef>
#include <cstdint>
#include <utility>

#include "common/system.hpp"

namespace kvferry {

// The fields are opaque to the ring; kvferry.transfer.send.doorbell defines them.
struct Announcement {
    uint64_t push;
    uint32_t first_layer;
    uint32_t layers;
    uint32_t first_token;
    uint32_t tokens;
    uint32_t kind;
    uint32_t reserved;
};
static_assert(sizeof(Announcement) == 32);

class Doorbell {
public:
    static constexpr uint32_t kDefaultCapacity = 1 << 14;

    // Creates a ring and returns its memfd and eventfd. Throws std::invalid_argument unless `capacity` is a power of
    // two up to 2^24, and std::system_error if allocation fails.
    static std::pair<Fd, Fd> create(uint32_t capacity = kDefaultCapacity);

    // Maps a ring. The caller keeps ownership of both descriptors. Throws std::invalid_argument if the segment is
    // invalid.
    Doorbell(int ring_fd, int event_fd);
    ~Doorbell();
    Doorbell(const Doorbell&) = delete;
    Doorbell& operator=(const Doorbell&) = delete;

    // Appends an announcement without blocking. Returns false if the ring is full.
    bool ring(const Announcement& announcement) noexcept;

    // For kLingerSeconds after an announcement, the consumer polls every kPollIntervalSeconds instead of requesting a
    // wake-up. This cuts the producer's cost per layer from about 20 us to 3 us. It adds about 80 us of delivery
    // latency, which a hand-off pays only once, on its last layer. Ten polls use about 50 us of CPU time.
    static constexpr double kLingerSeconds = 2e-3;
    static constexpr double kPollIntervalSeconds = 200e-6;

    // Moves up to `max_count` announcements to `out` and returns their number, waiting up to `seconds` if the ring is
    // empty. Throws std::runtime_error if the producer has corrupted the head; the ring is then unusable.
    size_t drain(Announcement* out, size_t max_count, double seconds);

    // Interrupts the current or next wait in drain(). Any thread of the consumer process may call this.
    void wake() noexcept;

    uint32_t capacity() const { return mask_ + 1; }

private:
    struct Header;
    size_t take(Announcement* out, size_t max_count);

    Fd event_;
    Fd wake_;  // Private, because the producer could make the shared eventfd blocking and fill it.
    Header* header_ = nullptr;
    Announcement* slots_ = nullptr;
    uint32_t mask_ = 0;
    // Authoritative positions. Each side publishes its own to shared memory but never reads it back, as the peer can
    // write there.
    uint64_t head_ = 0;
    uint64_t tail_ = 0;
    uint64_t tail_seen_ = 0;       // The producer's cached copy of the tail.
    double last_received_ = -1e9;  // When the consumer last received an announcement.
    std::atomic<bool> woken_{false};
};

}  // namespace kvferry
