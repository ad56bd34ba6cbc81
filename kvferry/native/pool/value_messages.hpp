// Reads and writes the protobuf messages of the calls that the native core answers itself. proto/daemon.proto defines them.
// A reader returns nothing for a message that is invalid or merely unusual. Protobuf's own parser then decides.
#pragma once

#include <algorithm>
#include <cmath>
#include <optional>

#include "pool/keys.hpp"

namespace kvferry::pool {

// The limits of kvstore/value_batches.py and proto/codec/shared.py.
constexpr size_t kMaxValues = 256;
constexpr size_t kMaxNameBytes = 256;

// Each method consumes one item, and returns false if the message does not have it in full.
class FieldReader {
public:
    explicit FieldReader(std::string_view message) : rest_(message) {}

    bool is_done() const { return rest_.empty(); }

    bool read_varint(uint64_t& value) {
        value = 0;
        for (int shift = 0; shift < 63 && !rest_.empty(); shift += 7) {
            const uint8_t byte = rest_.front();
            rest_.remove_prefix(1);
            value |= static_cast<uint64_t>(byte & 0x7f) << shift;
            if (byte < 0x80) return true;
        }
        return false;
    }

    bool read_bytes(std::string_view& bytes) {
        uint64_t size;
        if (!read_varint(size) || size > rest_.size()) return false;
        bytes = rest_.substr(0, size);
        rest_.remove_prefix(size);
        return true;
    }

    bool read_name(std::string& name) {
        std::string_view bytes;
        if (!read_bytes(bytes) || bytes.size() > kMaxNameBytes) return false;
        name = bytes;
        return std::all_of(bytes.begin(), bytes.end(), [](uint8_t byte) { return byte < 0x80; });
    }

    bool read_key(Key& key) {
        std::string_view bytes;
        if (!read_bytes(bytes) || bytes.size() != sizeof key) return false;
        memcpy(&key, bytes.data(), sizeof key);
        return true;
    }

    bool read_seconds(double& seconds) {
        if (rest_.size() < sizeof seconds) return false;
        memcpy(&seconds, rest_.data(), sizeof seconds);
        rest_.remove_prefix(sizeof seconds);
        return seconds >= 0 && std::isfinite(seconds);
    }

    // Appends the items of a packed field.
    bool read_varints(std::vector<uint64_t>& values) {
        std::string_view bytes;
        if (!read_bytes(bytes)) return false;
        values.reserve(values.size() + bytes.size());
        for (FieldReader items(bytes); !items.is_done();)
            if (!items.read_varint(values.emplace_back())) return false;
        return true;
    }

private:
    std::string_view rest_;
};

enum class ValueCall {
    kLookup,  // a LeaseValuesRequest with only_sizes
    kPut,     // a ReserveValuesRequest with kept_seconds
    kDelete,  // a DeleteValuesRequest
};

struct ValueRequest {
    ValueCall call;
    std::string owner;
    std::string space;
    Keys heads;
    double retention_seconds = 0;
    uint64_t if_stored = 0;
};

// The tag of a field, by its wire type.
constexpr uint64_t varint_tag(int field) { return field << 3; }
constexpr uint64_t double_tag(int field) { return field << 3 | 1; }
constexpr uint64_t bytes_tag(int field) { return field << 3 | 2; }

inline bool are_distinct(const Keys& heads) {
    if (heads.size() < 2) return true;
    std::array<uint16_t, 4 * kMaxValues> slots{};  // Each has an index plus 1.
    for (size_t index = 0; index < heads.size(); ++index) {
        size_t slot = hash(heads[index]) % slots.size();
        for (; slots[slot]; slot = (slot + 1) % slots.size())
            if (heads[slots[slot] - 1] == heads[index]) return false;
        slots[slot] = index + 1;
    }
    return true;
}

inline std::optional<ValueRequest> read_request(std::string_view message, ValueCall call) {
    ValueRequest request{call};
    uint64_t only_sizes = 0;
    std::vector<uint64_t> sizes;
    FieldReader reader(message);
    auto read_field = [&](uint64_t tag) {
        if (tag == bytes_tag(call == ValueCall::kDelete ? 1 : 2))
            return request.heads.size() < kMaxValues && reader.read_key(request.heads.emplace_back());
        if (call == ValueCall::kDelete) return tag == varint_tag(2) && reader.read_varint(request.if_stored);
        if (tag == bytes_tag(1)) return reader.read_name(request.owner);
        const bool is_put = call == ValueCall::kPut;
        if (tag == bytes_tag(is_put ? 4 : 3)) return reader.read_name(request.space);
        if (tag == double_tag(is_put ? 7 : 4)) return reader.read_seconds(request.retention_seconds);
        if (is_put) return tag == bytes_tag(3) && reader.read_varints(sizes);
        return tag == varint_tag(5) && reader.read_varint(only_sizes);
    };
    for (uint64_t tag; !reader.is_done();)
        if (!reader.read_varint(tag) || !read_field(tag)) return std::nullopt;
    if (request.heads.empty() || !are_distinct(request.heads)) return std::nullopt;
    if (call == ValueCall::kLookup && !only_sizes) return std::nullopt;
    if (call == ValueCall::kPut && (!request.retention_seconds || sizes.size() != request.heads.size())) return std::nullopt;
    return request;
}

// Reads a LeaseValuesResponse or a ReserveValuesResponse that has no blocks.
inline std::optional<std::vector<int64_t>> read_sizes(std::string_view message) {
    FieldReader reader(message);
    uint64_t tag;
    std::vector<uint64_t> encoded;
    if (!reader.read_varint(tag) || tag != bytes_tag(1) || !reader.read_varints(encoded) || !reader.is_done()) return std::nullopt;
    std::vector<int64_t> sizes;
    sizes.reserve(encoded.size());
    for (uint64_t each : encoded) sizes.push_back((each >> 1) ^ -(each & 1));
    return sizes;
}

inline void write_varint(std::string& message, uint64_t value) {
    for (; value >= 0x80; value >>= 7) message.push_back(value | 0x80);
    message.push_back(value);
}

inline std::string write_first_field(const std::string& bytes) {
    std::string message(1, bytes_tag(1));
    write_varint(message, bytes.size());
    return message += bytes;
}

inline std::string write_sizes(const std::vector<int64_t>& sizes) {
    std::string packed;
    for (int64_t size : sizes) write_varint(packed, (static_cast<uint64_t>(size) << 1) ^ (size >> 63));
    return write_first_field(packed);
}

// Writes a DeleteValuesResponse with is_done.
inline std::string write_deleted(const std::string& found) {
    std::string message = write_first_field(found);
    write_varint(message, varint_tag(2));
    write_varint(message, true);
    return message;
}

}  // namespace kvferry::pool
