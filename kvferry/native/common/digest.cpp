#include "common/digest.hpp"

#define XXH_INLINE_ALL
#include <xxhash.h>

namespace kvferry {

static_assert(sizeof(RunningDigest) >= sizeof(XXH3_state_t) && alignof(RunningDigest) >= alignof(XXH3_state_t));

uint64_t compute_digest(const void* data, size_t nbytes) { return XXH3_64bits(data, nbytes); }

void RunningDigest::reset() { XXH3_64bits_reset(reinterpret_cast<XXH3_state_t*>(state_)); }

void RunningDigest::update(const void* data, size_t nbytes) {
    XXH3_64bits_update(reinterpret_cast<XXH3_state_t*>(state_), data, nbytes);
}

uint64_t RunningDigest::finish() const { return XXH3_64bits_digest(reinterpret_cast<const XXH3_state_t*>(state_)); }

}  // namespace kvferry
