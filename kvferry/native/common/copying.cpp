#include "common/copying.hpp"

#include <algorithm>
#include <atomic>
#include <cstring>

#if defined(__x86_64__)
#include <immintrin.h>
#endif

#define XXH_INLINE_ALL
#include <xxhash.h>

namespace kvferry {

namespace {

// The hardware prefetcher stops at page boundaries, so prefetch the start of the next page while copying the current
// one.
constexpr size_t kPrefetchBytes = 512;
// Scattered pages each miss the TLB. Touching several at once overlaps their page walks.
constexpr uint64_t kOsPageBytes = 4096;
constexpr uint64_t kLookaheadPages = 16;

// Touches both sides of the next pages from `extents[first]` on, and returns the first extent that is still untouched.
size_t touch_pages(const uint8_t* dst, const uint8_t* src, const Extent* extents, size_t first, size_t count) {
    for (uint64_t num_pages = 0; first < count && num_pages < kLookaheadPages; ++first) {
        const Extent& e = extents[first];
        for (uint64_t at = 0; at < std::min(e.length, kLookaheadPages * kOsPageBytes); at += kOsPageBytes, ++num_pages) {
            __builtin_prefetch(src + e.src + at);
            __builtin_prefetch(dst + e.dst + at);
        }
    }
    return first;
}

#if defined(__x86_64__)

inline void prefetch(const uint8_t* from) {
    for (size_t at = 0; at < kPrefetchBytes; at += 64) _mm_prefetch(reinterpret_cast<const char*>(from + at), _MM_HINT_T0);
}

__attribute__((target("avx2"))) void stream_avx2(uint8_t* dst, const uint8_t* src, size_t length) {
    size_t head = (32 - (reinterpret_cast<uintptr_t>(dst) & 31)) & 31;
    if (head) {
        memcpy(dst, src, head);
        dst += head, src += head, length -= head;
    }
    for (; length >= 128; dst += 128, src += 128, length -= 128) {
        // The NTA hint would spare the caches, but the copy took half as long again with it on a Xeon.
        _mm_prefetch(reinterpret_cast<const char*>(src + kPrefetchBytes), _MM_HINT_T0);
        _mm_prefetch(reinterpret_cast<const char*>(src + kPrefetchBytes + 64), _MM_HINT_T0);
        __m256i a = _mm256_loadu_si256(reinterpret_cast<const __m256i*>(src));
        __m256i b = _mm256_loadu_si256(reinterpret_cast<const __m256i*>(src + 32));
        __m256i c = _mm256_loadu_si256(reinterpret_cast<const __m256i*>(src + 64));
        __m256i d = _mm256_loadu_si256(reinterpret_cast<const __m256i*>(src + 96));
        _mm256_stream_si256(reinterpret_cast<__m256i*>(dst), a);
        _mm256_stream_si256(reinterpret_cast<__m256i*>(dst + 32), b);
        _mm256_stream_si256(reinterpret_cast<__m256i*>(dst + 64), c);
        _mm256_stream_si256(reinterpret_cast<__m256i*>(dst + 96), d);
    }
    if (length) memcpy(dst, src, length);
}

void stream_sse2(uint8_t* dst, const uint8_t* src, size_t length) {
    size_t head = (16 - (reinterpret_cast<uintptr_t>(dst) & 15)) & 15;
    if (head) {
        memcpy(dst, src, head);
        dst += head, src += head, length -= head;
    }
    for (; length >= 64; dst += 64, src += 64, length -= 64) {
        __m128i a = _mm_loadu_si128(reinterpret_cast<const __m128i*>(src));
        __m128i b = _mm_loadu_si128(reinterpret_cast<const __m128i*>(src + 16));
        __m128i c = _mm_loadu_si128(reinterpret_cast<const __m128i*>(src + 32));
        __m128i d = _mm_loadu_si128(reinterpret_cast<const __m128i*>(src + 48));
        _mm_stream_si128(reinterpret_cast<__m128i*>(dst), a);
        _mm_stream_si128(reinterpret_cast<__m128i*>(dst + 16), b);
        _mm_stream_si128(reinterpret_cast<__m128i*>(dst + 32), c);
        _mm_stream_si128(reinterpret_cast<__m128i*>(dst + 48), d);
    }
    if (length) memcpy(dst, src, length);
}

using Stream = void (*)(uint8_t*, const uint8_t*, size_t);
const Stream stream = __builtin_cpu_supports("avx2") ? stream_avx2 : stream_sse2;

#else

inline void prefetch(const uint8_t* from) { __builtin_prefetch(from); }
inline void stream(uint8_t* dst, const uint8_t* src, size_t length) { memcpy(dst, src, length); }

#endif

}  // namespace

void copy_extents(uint8_t* dst, const uint8_t* src, const Extent* extents, size_t count, size_t stream_bytes) {
    if (count == 1 && extents->length <= kSingleCopyBytes) {
        memcpy(dst + extents->dst, src + extents->src, extents->length);
        return;
    }
    bool streamed = false;
    size_t untouched = 1;
    for (size_t i = 0; i < count; ++i) {
        const Extent& e = extents[i];
        if (untouched <= i + 1) untouched = touch_pages(dst, src, extents, untouched, count);
        if (e.length >= stream_bytes) {
            if (i + 1 < count && e.length <= (64u << 10) && extents[i + 1].length >= kPrefetchBytes)
                prefetch(src + extents[i + 1].src);
            stream(dst + e.dst, src + e.src, e.length);
            streamed = true;
        } else {
            memcpy(dst + e.dst, src + e.src, e.length);
        }
    }
#if defined(__x86_64__)
    if (streamed) _mm_sfence();  // Atomics alone do not order non-temporal stores.
#else
    (void)streamed;
#endif
}

void checksum_extents(const uint8_t* memory, const uint64_t* offsets, const uint64_t* lengths, const uint64_t* ends, size_t count,
                      uint64_t* digests) {
    XXH3_state_t state;
    XXH3_INITSTATE(&state);
    size_t at = 0;
    for (size_t i = 0; i < count; ++i) {
        XXH3_64bits_reset(&state);
        for (; at < ends[i]; ++at) {
            if (at + 1 < ends[i]) prefetch(memory + offsets[at + 1]);  // About 20% faster for pages of 4 to 64 KiB.
            XXH3_64bits_update(&state, memory + offsets[at], lengths[at]);
        }
        digests[i] = XXH3_64bits_digest(&state);
    }
}

// Sampled pages are far apart, so they are touched ahead too.
constexpr size_t kLookaheadExtents = 8;
constexpr uint64_t kMaxLookaheadBytes = 128 << 10;

struct Hasher::Digest {
    XXH3_state_t state;
    size_t next;
    uint64_t nbytes, num_hashed;
};

Hasher::Hasher(std::vector<uint64_t> offsets, std::vector<uint64_t> lengths, const std::vector<uint64_t>& ends)
    : offsets_(std::move(offsets)), lengths_(std::move(lengths)), digests_(ends.size()) {
    for (size_t i = 0, at = 0; i < ends.size(); ++i) {
        XXH3_64bits_reset(&digests_[i].state);
        for (digests_[i].next = at; at < ends[i]; ++at) {
            digests_[i].nbytes += lengths_[at];
            limit_ = std::max(limit_, offsets_[at] + lengths_[at]);
        }
        num_remaining_ += digests_[i].nbytes;
    }
}

Hasher::~Hasher() = default;

bool Hasher::advance(const uint8_t* memory, uint32_t done, uint32_t total, uint64_t max_bytes) {
    for (Digest& digest : digests_) {
        uint64_t wanted = done >= total ? digest.nbytes : digest.nbytes / total * done;
        if (digest.num_hashed >= wanted) continue;
        uint64_t nbytes = std::min(wanted - digest.num_hashed, max_bytes);
        size_t ahead = digest.next;  // The first extent that has not been touched.
        uint64_t num_touched = digest.num_hashed;
        for (uint64_t goal = digest.num_hashed + nbytes; digest.num_hashed < goal;) {
            size_t at = digest.next;
            if (ahead <= at + kLookaheadExtents)
                for (; ahead < at + 2 * kLookaheadExtents && num_touched < goal; num_touched += lengths_[ahead++])
                    for (uint64_t within = 0; within < std::min(lengths_[ahead], kMaxLookaheadBytes); within += kOsPageBytes)
                        __builtin_prefetch(memory + offsets_[ahead] + within);
            uint64_t length = std::min(lengths_[at], goal - digest.num_hashed);
            if (digest.num_hashed + length < goal) prefetch(memory + offsets_[at + 1]);
            XXH3_64bits_update(&digest.state, memory + offsets_[at], length);
            digest.num_hashed += length;
            offsets_[at] += length;
            if (!(lengths_[at] -= length)) ++digest.next;
        }
        num_remaining_.fetch_sub(nbytes, std::memory_order_relaxed);
        if (digest.num_hashed < wanted) return false;
        max_bytes -= nbytes;
    }
    return true;
}

std::vector<uint64_t> Hasher::get_digests() const {
    std::vector<uint64_t> values;
    for (const Digest& digest : digests_) values.push_back(XXH3_64bits_digest(&digest.state));
    return values;
}

}  // namespace kvferry
