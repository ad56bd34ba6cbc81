// Scatter/gather I/O of a frame's body, which is followed on the wire by its digest.
//
// Both ends hash the bytes of each system call right after it. That is at most one slice, which the kernel's copy has
// just brought into the CPU's cache.
#pragma once
#include <sys/socket.h>
#include <sys/uio.h>

#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <utility>
#include <vector>

#include "common/digest.hpp"

namespace kvferry {

// A frame that is being sent: headers, and then at most one body. Its buffers must stay valid until it is done.
class OutgoingFrame {
public:
    void clear();
    // Appends bytes that have a check of their own.
    void add_header(const void* data, size_t nbytes);
    void add_to_body(const void* data, size_t nbytes);
    // Appends the digest of the body.
    void end_body();

    // Makes one non-blocking sendmsg() call, and returns its result.
    ssize_t send(int sock);
    bool is_done() const { return next_ == parts_.size(); }

private:
    void consume(size_t nbytes);

    std::vector<iovec> parts_;
    size_t num_headers_ = 0;
    size_t next_ = 0;  // The first part with unsent bytes.
    uint64_t body_bytes_ = 0;
    bool is_hashing_ = false;  // The digest is not known yet.
    RunningDigest running_;
    uint64_t digest_ = 0;
};

// A body that is being received. Its buffers hold unverified bytes until it is done and intact.
class IncomingBody {
public:
    void clear();
    void add(void* data, size_t nbytes);
    // Expects the digest after the buffers that were added.
    void end();
    // Starts a body of `nbytes` that is neither stored nor checked.
    void skip(uint64_t nbytes);

    // Takes bytes that were read ahead, and returns how many of them belong to this body.
    size_t take(const uint8_t* data, size_t nbytes);
    // Makes one non-blocking recvmsg() call, and returns its result.
    ssize_t receive(int sock);
    // Returns the bytes that have yet to arrive, including those of the digest.
    uint64_t num_left() const { return num_left_; }
    bool is_intact() const { return digests_match(running_.finish(), digest_); }

private:
    void consume(size_t nbytes);

    std::vector<iovec> parts_;
    size_t next_ = 0;  // The first part that is not full.
    uint64_t num_left_ = 0;
    bool is_diverted_ = false;
    RunningDigest running_;
    uint64_t digest_ = 0;
};

// Waking up for each small segment of a payload would cost more than receiving it.
constexpr uint64_t kWakeBytes = 128 << 10;

// Sets SO_RCVLOWAT to `nbytes`, capped at kWakeBytes. `current` caches the socket's value.
inline void set_low_watermark(int sock, int& current, uint64_t nbytes) {
    int wanted = static_cast<int>(std::clamp<uint64_t>(nbytes, 1, kWakeBytes));
    if (wanted != std::exchange(current, wanted)) setsockopt(sock, SOL_SOCKET, SO_RCVLOWAT, &wanted, sizeof wanted);
}

}  // namespace kvferry
