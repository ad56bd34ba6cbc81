// libFuzzer harness for the messages of the value calls. Besides memory errors, it detects an accepted request that breaks a
// limit, and sizes that change when they are written and read again. tests/kvstore/pool/test_values.py compares with protobuf.
#include <cstdio>
#include <cstdlib>
#include <set>

#include "pool/value_messages.hpp"

#define REQUIRE(condition) ((condition) ? void() : (fprintf(stderr, "line %d: %s\n", __LINE__, #condition), abort()))

using namespace kvferry::pool;

extern "C" int LLVMFuzzerTestOneInput(const uint8_t* data, size_t size) {
    const std::string_view message(reinterpret_cast<const char*>(data), size);
    for (ValueCall call : {ValueCall::kLookup, ValueCall::kPut, ValueCall::kDelete}) {
        const std::optional<ValueRequest> request = read_request(message, call);
        if (!request) continue;
        const Keys& heads = request->heads;
        REQUIRE(!heads.empty() && heads.size() <= kMaxValues);
        REQUIRE(std::set<Key>(heads.begin(), heads.end()).size() == heads.size());
        REQUIRE(request->owner.size() <= kMaxNameBytes && request->space.size() <= kMaxNameBytes);
        REQUIRE(request->retention_seconds >= 0 && std::isfinite(request->retention_seconds));
    }
    if (const auto sizes = read_sizes(message)) REQUIRE(read_sizes(write_sizes(*sizes)) == sizes);
    return 0;
}
