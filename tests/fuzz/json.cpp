// Fuzzes the scanner of the router's JSON bodies. Any input must be safe, and valid text must stay valid.
#include "prompts/json.hpp"

#include <cstdlib>
#include <stdexcept>

namespace json = kvferry::json;

namespace {

template <typename Scan>
bool accepts(Scan scan) {
    try {
        scan();
        return true;
    } catch (const std::invalid_argument&) {
        return false;
    }
}

// Aborts unless the text is valid and has nothing left to normalize.
void check_normal(std::string_view text) {
    std::vector<char> copy(text.begin(), text.end());
    if (std::string_view(copy.data(), json::normalize(copy.data(), copy.size(), nullptr, 0)) != text) std::abort();
}

}  // namespace

extern "C" int LLVMFuzzerTestOneInput(const uint8_t* data, size_t size) {
    if (!size) return 0;
    const json::Names through{"a"}, kept{"b"};
    std::string_view input(reinterpret_cast<const char*>(data), size);
    std::vector<char> text(input.begin(), input.end()), other = text;
    json::parse_tokens(input);
    accepts([&] { json::drop_members(other.data(), size, "c", through); });
    accepts([&] { json::outline(input, through, kept, 64); });
    accepts([&] { json::find_item(input, size / 2); });
    accepts([&] {
        size_t done = 0;
        for (auto [start, end] : json::find_bulk(input, 3, through, kept))
            if (start < std::exchange(done, end) || start >= end || end > size) std::abort();
    });

    std::vector<json::Member> members;
    if (!accepts([&] { size = json::normalize(text.data(), size, &members, 8); })) return 0;
    std::string_view normal(text.data(), size);
    check_normal(normal);
    for (const auto& member : members) check_normal(normal.substr(member.start, member.end - member.start));
    if (auto shape = json::outline(normal, through, kept, 512)) check_normal(*shape);
    check_normal({text.data(), json::drop_members(text.data(), size, "c", through)});
    return 0;
}
