// Buffered exact-length reads from a socket. A read that would block is resumed by repeating the call.
#pragma once
#include <algorithm>
#include <cstring>
#include <memory>
#include <vector>

#include "common/system.hpp"
#include "tcp/checked_io.hpp"

namespace kvferry {

class TcpReader {
public:
    enum class Result { done, blocked, closed, broken };

    explicit TcpReader(int sock) : sock_(sock) {}

    // Reads `n` contiguous bytes, up to 32 KiB, into `out`.
    Result read_exact(void* out, size_t n) {
        if (kBufferBytes - begin_ < n || begin_ == end_) {
            memmove(buffer_.get(), buffer_.get() + begin_, end_ - begin_);
            end_ -= begin_;
            begin_ = 0;
        }
        while (end_ - begin_ < n) {
            size_t max_bytes = std::min(kBufferBytes - end_, std::max(n - (end_ - begin_), kReadAheadBytes));
            ssize_t got = recv(sock_, buffer_.get() + end_, max_bytes, MSG_DONTWAIT);
            if (got <= 0) return classify(got);
            end_ += static_cast<size_t>(got);
            num_received_ += static_cast<size_t>(got);
        }
        if (n) memcpy(out, buffer_.get() + begin_, n);
        begin_ += n;
        return Result::done;
    }

    // Receives the rest of `body`.
    Result fill(IncomingBody& body) {
        begin_ += body.take(buffer_.get() + begin_, end_ - begin_);
        while (body.num_left()) {
            ssize_t got = body.receive(sock_);
            if (got <= 0) return classify(got);
            num_received_ += static_cast<size_t>(got);
        }
        return Result::done;
    }

    bool has_buffered() const { return begin_ < end_; }
    uint64_t num_received() const { return num_received_; }

private:
    static constexpr size_t kBufferBytes = 32 << 10;
    // Lets one recv() fetch a command and its extents but little payload, since buffered payload is copied twice.
    static constexpr size_t kReadAheadBytes = 8 << 10;

    static Result classify(ssize_t got) {
        return !got ? Result::closed : errno == EAGAIN || errno == EINTR ? Result::blocked : Result::broken;
    }

    const int sock_;
    const std::unique_ptr<uint8_t[]> buffer_{new uint8_t[kBufferBytes]};
    size_t begin_ = 0, end_ = 0;
    uint64_t num_received_ = 0;
};

}  // namespace kvferry
