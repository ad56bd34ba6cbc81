#include "baselines.hpp"

#include <sys/socket.h>
#include <sys/uio.h>

#include <algorithm>
#include <cerrno>
#include <cstring>
#include <system_error>
#include <thread>
#include <vector>

#if defined(__x86_64__)
#include <immintrin.h>
#endif

namespace kvferry::baselines {

namespace {

#if defined(__x86_64__)

// Copies a page of any length, using non-temporal stores for its aligned middle part.
__attribute__((target("avx2"))) void stream_page(uint8_t* dst, const uint8_t* src, size_t length) {
    const size_t head = std::min(length, (32 - (reinterpret_cast<uintptr_t>(dst) & 31)) & 31);
    memcpy(dst, src, head);
    dst += head, src += head, length -= head;
    for (; length >= 64; dst += 64, src += 64, length -= 64) {
        const __m256i low = _mm256_loadu_si256(reinterpret_cast<const __m256i*>(src));
        const __m256i high = _mm256_loadu_si256(reinterpret_cast<const __m256i*>(src + 32));
        _mm256_stream_si256(reinterpret_cast<__m256i*>(dst), low);
        _mm256_stream_si256(reinterpret_cast<__m256i*>(dst + 32), high);
    }
    memcpy(dst, src, length);
}

bool can_stream() { return __builtin_cpu_supports("avx2"); }
void store_fence() { _mm_sfence(); }

// Prefetches the start of the next page, because the hardware prefetcher stops at page boundaries.
void prefetch(const uint8_t* src, size_t length) {
    for (size_t at = 0; at < std::min<size_t>(length, 512); at += 64) {
        _mm_prefetch(reinterpret_cast<const char*>(src + at), _MM_HINT_T0);
    }
}

#else

void stream_page(uint8_t* dst, const uint8_t* src, size_t length) { memcpy(dst, src, length); }
bool can_stream() { return false; }
void store_fence() {}
void prefetch(const uint8_t*, size_t) {}

#endif

void copy_part(uint8_t* dst, const uint8_t* src, const uint64_t* dst_offsets, const uint64_t* src_offsets,
               const uint64_t* lengths, size_t begin, size_t end, bool streamed) {
    for (size_t page = begin; page < end; ++page) {
        if (!streamed) {
            memcpy(dst + dst_offsets[page], src + src_offsets[page], lengths[page]);
            continue;
        }
        if (page + 1 < end) prefetch(src + src_offsets[page + 1], lengths[page + 1]);
        stream_page(dst + dst_offsets[page], src + src_offsets[page], lengths[page]);
    }
    if (streamed) store_fence();
}

constexpr size_t kVectors = 1024;
constexpr size_t kCallBytes = 1 << 20;

// A cursor that presents the remaining pages as iovecs.
class Pages {
public:
    Pages(uint8_t* memory, const uint64_t* offsets, const uint64_t* lengths, size_t count)
        : memory_(memory), offsets_(offsets), lengths_(lengths), count_(count) {
        vectors_.reserve(kVectors);
    }

    // Returns the iovecs for the next system call, or none once all pages are transferred.
    std::vector<iovec>& next() {
        vectors_.clear();
        size_t bytes = 0, within = within_;
        for (size_t page = page_; page < count_ && vectors_.size() < kVectors && bytes < kCallBytes; ++page, within = 0) {
            const size_t length = lengths_[page] - within;
            if (length) vectors_.push_back({memory_ + offsets_[page] + within, length});
            bytes += length;
        }
        return vectors_;
    }

    void done(size_t bytes) {
        while (bytes) {
            const size_t length = lengths_[page_] - within_;
            if (bytes < length) {
                within_ += bytes;
                return;
            }
            bytes -= length;
            ++page_;
            within_ = 0;
        }
    }

private:
    uint8_t* memory_;
    const uint64_t* offsets_;
    const uint64_t* lengths_;
    size_t count_;
    size_t page_ = 0;
    size_t within_ = 0;
    std::vector<iovec> vectors_;
};

template <class Call>
void transfer_all(Pages pages, Call call, const char* what) {
    while (true) {
        std::vector<iovec>& vectors = pages.next();
        if (vectors.empty()) return;
        msghdr message{};
        message.msg_iov = vectors.data();
        message.msg_iovlen = vectors.size();
        const ssize_t moved = call(message);
        if (moved < 0 && errno == EINTR) continue;
        if (moved < 0) throw std::system_error(errno, std::generic_category(), what);
        if (moved == 0) throw std::system_error(ECONNRESET, std::generic_category(), what);
        pages.done(static_cast<size_t>(moved));
    }
}

}  // namespace

void copy(uint8_t* dst, const uint8_t* src, const uint64_t* dst_offsets, const uint64_t* src_offsets, const uint64_t* lengths,
          size_t count, unsigned threads, Store store) {
    const bool streamed = store == Store::streamed && can_stream();
    const size_t parts = std::max<size_t>(1, std::min<size_t>(threads, count));
    auto part = [&](size_t number) {
        copy_part(dst, src, dst_offsets, src_offsets, lengths, count * number / parts, count * (number + 1) / parts, streamed);
    };
    std::vector<std::thread> others;
    for (size_t number = 1; number < parts; ++number) others.emplace_back(part, number);
    part(0);
    for (std::thread& other : others) other.join();
}

void send(int fd, const uint8_t* memory, const uint64_t* offsets, const uint64_t* lengths, size_t count) {
    transfer_all(
        Pages(const_cast<uint8_t*>(memory), offsets, lengths, count),
        [fd](const msghdr& message) { return ::sendmsg(fd, &message, MSG_NOSIGNAL); }, "send");
}

void receive(int fd, uint8_t* memory, const uint64_t* offsets, const uint64_t* lengths, size_t count) {
    transfer_all(
        Pages(memory, offsets, lengths, count), [fd](msghdr& message) { return ::recvmsg(fd, &message, MSG_WAITALL); },
        "receive");
}

}  // namespace kvferry::baselines
