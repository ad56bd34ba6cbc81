// Non-blocking control messages over a socket, with bounded send and receive buffers.
#pragma once
#include <cstring>
#include <string>

#include "common/digest.hpp"
#include "common/frames.hpp"
#include "common/system.hpp"

namespace kvferry {

class ControlChannel {
public:
    explicit ControlChannel(int sock) : sock_(sock) {}

    // Buffers `head` followed by `head.nbytes` bytes of `body`, with their checks. Returns false, buffering
    // nothing, if the buffer is full.
    template <typename Head>
    bool enqueue(const Head& head, const void* body = nullptr) {
        if (out_.size() > kMaxBufferedBytes) return false;
        Head sealed = seal(head);
        out_.append(reinterpret_cast<const char*>(&sealed), sizeof sealed);
        if (!head.nbytes) return true;
        uint64_t digest = compute_digest(body, head.nbytes);
        out_.append(static_cast<const char*>(body), head.nbytes);
        out_.append(reinterpret_cast<const char*>(&digest), sizeof digest);
        return true;
    }
    bool has_unsent() const { return !out_.empty(); }
    // Sends as much as the socket accepts. Returns false if the connection has failed.
    bool flush() {
        while (!out_.empty()) {
            ssize_t sent = send(sock_, out_.data(), out_.size(), MSG_DONTWAIT | MSG_NOSIGNAL);
            if (sent < 0 && errno == EINTR) continue;
            if (sent < 0) return errno == EAGAIN;
            out_.erase(0, static_cast<size_t>(sent));
        }
        return true;
    }
    // Buffers the bytes available on the socket. Returns false if the connection has closed or failed.
    bool receive() {
        char buffer[4096];
        while (true) {
            ssize_t got = recv(sock_, buffer, sizeof buffer, MSG_DONTWAIT);
            if (got == 0) return false;
            if (got < 0 && errno == EINTR) continue;
            if (got < 0) return errno == EAGAIN;
            in_.append(buffer, static_cast<size_t>(got));
            if (in_.size() > kMaxBufferedBytes) return true;  // Read the rest after these messages are parsed.
        }
    }
    enum class ParseResult { message, incomplete, malformed, damaged };
    template <typename Head>
    ParseResult parse(Head& head, std::string& body) {
        if (in_.size() < sizeof head) return ParseResult::incomplete;
        memcpy(&head, in_.data(), sizeof head);
        if (!is_sealed(head)) return ParseResult::damaged;
        if (head.nbytes > kMaxNoteBytes) return ParseResult::malformed;
        uint64_t digest = 0;
        size_t body_end = sizeof head + head.nbytes;
        size_t end = head.nbytes ? body_end + sizeof digest : body_end;
        if (in_.size() < end) return ParseResult::incomplete;
        body.assign(in_, sizeof head, head.nbytes);
        memcpy(&digest, in_.data() + body_end, end - body_end);
        if (head.nbytes && !digests_match(compute_digest(body.data(), body.size()), digest)) return ParseResult::damaged;
        in_.erase(0, end);
        return ParseResult::message;
    }

private:
    static constexpr size_t kMaxBufferedBytes = 256 << 10;

    int sock_;
    std::string in_, out_;
};

}  // namespace kvferry
