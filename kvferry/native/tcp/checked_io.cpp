#include "tcp/checked_io.hpp"

#include <cstring>

#define XXH_INLINE_ALL
#if defined(__x86_64__) && !defined(__clang__)
#include <immintrin.h>
#define KVFERRY_HASHES_WITH_AVX2 __builtin_cpu_supports("avx2")
#define XXH_VECTOR XXH_AVX2
#pragma GCC push_options
#pragma GCC target("avx2")
#include <xxhash.h>
#pragma GCC pop_options
#else
#define KVFERRY_HASHES_WITH_AVX2 false
#include <xxhash.h>
#endif

namespace kvferry {

namespace {

// Linux's limit per system call (IOV_MAX).
constexpr size_t kMaxIovecs = 1024;
constexpr size_t kDiscardBytes = 64 << 10;
// A body up to this size is hashed before it is sent, which saves the system call that would send its digest.
constexpr uint64_t kMaxPrehashedBytes = 64 << 10;

void hash_part(RunningDigest& running, iovec part) {
    if (KVFERRY_HASHES_WITH_AVX2) running.update_with_avx2(part.iov_base, part.iov_len);
    else running.update(part.iov_base, part.iov_len);
}

void append_part(std::vector<iovec>& parts, const void* data, size_t nbytes) {
    if (nbytes) parts.push_back({const_cast<void*>(data), nbytes});
}

msghdr describe_parts(std::vector<iovec>& parts, size_t first, size_t end) {
    msghdr message{};
    message.msg_iov = parts.data() + first;
    message.msg_iovlen = std::min(kMaxIovecs, end - first);
    return message;
}

// Removes up to `nbytes` from the front of `part`, and returns the removed range.
iovec split_front(iovec& part, size_t nbytes) {
    iovec front{part.iov_base, std::min(nbytes, part.iov_len)};
    part.iov_base = static_cast<uint8_t*>(part.iov_base) + front.iov_len;
    part.iov_len -= front.iov_len;
    return front;
}

}  // namespace

void RunningDigest::update_with_avx2(const void* data, size_t nbytes) {
    XXH3_64bits_update(reinterpret_cast<XXH3_state_t*>(state_), data, nbytes);
}

void OutgoingFrame::clear() {
    parts_.clear();
    num_headers_ = 0;
    next_ = 0;
    body_bytes_ = 0;
    is_hashing_ = false;
    running_.reset();
}

void OutgoingFrame::add_header(const void* data, size_t nbytes) {
    append_part(parts_, data, nbytes);
    num_headers_ = parts_.size();
}

void OutgoingFrame::add_to_body(const void* data, size_t nbytes) {
    append_part(parts_, data, nbytes);
    body_bytes_ += nbytes;
}

void OutgoingFrame::end_body() {
    is_hashing_ = body_bytes_ > kMaxPrehashedBytes;
    if (!is_hashing_) {
        for (size_t i = num_headers_; i < parts_.size(); ++i) hash_part(running_, parts_[i]);
        digest_ = running_.finish();
    }
    parts_.push_back({&digest_, sizeof digest_});
}

ssize_t OutgoingFrame::send(int sock) {
    size_t end = is_hashing_ ? parts_.size() - 1 : parts_.size();  // The last part is the digest.
    msghdr message = describe_parts(parts_, next_, end);
    bool has_more = next_ + message.msg_iovlen < parts_.size();
    ssize_t sent = sendmsg(sock, &message, MSG_DONTWAIT | MSG_NOSIGNAL | (has_more ? MSG_MORE : 0));
    if (sent > 0) consume(static_cast<size_t>(sent));
    return sent;
}

// Records that the next `nbytes` have been sent, and hashes those of the body.
void OutgoingFrame::consume(size_t nbytes) {
    while (nbytes) {
        iovec sent = split_front(parts_[next_], nbytes);
        if (is_hashing_ && next_ >= num_headers_) hash_part(running_, sent);
        nbytes -= sent.iov_len;
        if (!parts_[next_].iov_len) ++next_;
    }
    if (is_hashing_ && next_ + 1 == parts_.size()) {
        digest_ = running_.finish();
        is_hashing_ = false;
    }
}

void IncomingBody::clear() {
    parts_.clear();
    next_ = 0;
    num_left_ = 0;
    is_diverted_ = false;
    running_.reset();
}

void IncomingBody::add(void* data, size_t nbytes) {
    append_part(parts_, data, nbytes);
    num_left_ += nbytes;
}

void IncomingBody::end() { add(&digest_, sizeof digest_); }

void IncomingBody::skip(uint64_t nbytes) {
    num_left_ = nbytes + sizeof digest_;
    is_diverted_ = true;
}

// Records that the next `nbytes` have arrived, and hashes those of the body.
void IncomingBody::consume(size_t nbytes) {
    num_left_ -= nbytes;
    while (nbytes && !is_diverted_) {
        iovec arrived = split_front(parts_[next_], nbytes);
        bool is_digest = next_ + 1 == parts_.size();
        if (!is_digest) hash_part(running_, arrived);
        nbytes -= arrived.iov_len;
        if (!parts_[next_].iov_len) ++next_;
    }
}

size_t IncomingBody::take(const uint8_t* data, size_t nbytes) {
    nbytes = std::min<uint64_t>(nbytes, num_left_);
    for (size_t done = 0, index = next_; done < nbytes && !is_diverted_; ++index) {
        size_t length = std::min(nbytes - done, parts_[index].iov_len);
        memcpy(parts_[index].iov_base, data + done, length);
        done += length;
    }
    consume(nbytes);
    return nbytes;
}

ssize_t IncomingBody::receive(int sock) {
    ssize_t received;
    if (is_diverted_) {
        uint8_t discarded[kDiscardBytes];
        received = recv(sock, discarded, std::min<uint64_t>(num_left_, sizeof discarded), MSG_DONTWAIT);
    } else {
        msghdr message = describe_parts(parts_, next_, parts_.size());
        received = recvmsg(sock, &message, MSG_DONTWAIT);
    }
    if (received > 0) consume(static_cast<size_t>(received));
    return received;
}

}  // namespace kvferry
