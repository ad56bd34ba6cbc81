// Block keys and their hashes.
#pragma once

#include <sys/auxv.h>

#include <array>
#include <cstdint>
#include <cstring>
#include <map>
#include <string>
#include <string_view>
#include <vector>

namespace kvferry::pool {

struct __attribute__((packed, aligned(4))) Key {
    bool operator==(const Key& other) const { return low == other.low && high == other.high; }
    bool operator<(const Key& other) const { return low != other.low ? low < other.low : high < other.high; }

    uint64_t low;
    uint64_t high;
};
using Keys = std::vector<Key>;

inline uint64_t mix(uint64_t word) {
    __uint128_t product = static_cast<__uint128_t>(word) * 0x9e3779b97f4a7c15;
    return static_cast<uint64_t>(product) ^ static_cast<uint64_t>(product >> 64);
}

// It differs between processes, so that a client cannot choose keys that collide. No result depends on it.
inline const uint64_t kRandomSeed = std::hash<std::string_view>()({reinterpret_cast<const char*>(getauxval(AT_RANDOM)), 16});

inline uint64_t hash(const Key& key, uint64_t seed = kRandomSeed) { return mix(mix(mix(key.low ^ seed) ^ key.high)); }

// Maps the low half of a hash to [0, size).
inline size_t reduce(uint64_t hashed, size_t size) { return (hashed & 0xffffffff) * size >> 32; }

// Every key of the protocol has 16 bytes, but Python callers may use others. Such an irregular key is represented by a hash and
// this marker, and its bytes stay in a table until the process ends.
constexpr uint64_t kIrregular = 0xd1c3a7f05be29468;
inline auto& irregular_keys = *new std::map<uint64_t, std::string>;

// Set `is_stored` if to_bytes() may be called on the result.
inline Key to_key(std::string_view bytes, bool is_stored) {
    Key key;
    if (bytes.size() == sizeof key) {
        memcpy(&key, bytes.data(), sizeof key);
        return key;
    }
    uint64_t hashed = std::hash<std::string_view>()(bytes);
    if (is_stored) irregular_keys.try_emplace(hashed, bytes);
    return {hashed, kIrregular};
}

inline std::string_view to_bytes(const Key& key) {
    if (key.high == kIrregular) {
        auto found = irregular_keys.find(uint64_t{key.low});
        if (found != irregular_keys.end()) return found->second;
    }
    return {reinterpret_cast<const char*>(&key), sizeof key};
}

// zlib's CRC-32, by which the hit predictor samples keys.
inline uint32_t crc32(std::string_view bytes) {
    static constexpr auto kTable = [] {
        std::array<uint32_t, 256> table{};
        for (uint32_t byte = 0; byte < table.size(); ++byte) {
            table[byte] = byte;
            for (int bit = 0; bit < 8; ++bit) table[byte] = (table[byte] >> 1) ^ (table[byte] & 1 ? 0xedb88320 : 0);
        }
        return table;
    }();
    uint32_t crc = ~0u;
    for (uint8_t byte : bytes) crc = kTable[(crc ^ byte) & 0xff] ^ (crc >> 8);
    return ~crc;
}

}  // namespace kvferry::pool
