// The checksums of the frames that cross a socket. A digest is the XXH3-64 of some bytes.
#pragma once
#include <cstddef>
#include <cstdint>

namespace kvferry {

uint64_t compute_digest(const void* data, size_t nbytes);

// A fuzzer cannot guess digests, so its build accepts any and reaches the parsers behind them.
#ifdef FUZZING_BUILD_MODE_UNSAFE_FOR_PRODUCTION
constexpr bool digests_match(uint64_t, uint64_t) { return true; }
#else
constexpr bool digests_match(uint64_t computed, uint64_t received) { return computed == received; }
#endif

// Returns a Command or Reply whose `check` is the low half of the digest that it has with a `check` of 0.
template <typename Head>
Head seal(Head head) {
    head.check = 0;
    head.check = static_cast<uint32_t>(compute_digest(&head, sizeof head));
    return head;
}

template <typename Head>
bool is_sealed(const Head& head) {
    return digests_match(seal(head).check, head.check);
}

// Computes a digest piece by piece. Call reset() first.
class RunningDigest {
public:
    void reset();
    void update(const void* data, size_t nbytes);
    // Like update(), but only for CPUs with AVX2. It is defined in tcp/, because a translation unit can include xxhash.h
    // for only one instruction set.
    void update_with_avx2(const void* data, size_t nbytes);
    uint64_t finish() const;

private:
    alignas(64) uint8_t state_[576];  // An XXH3_state_t.
};

}  // namespace kvferry
