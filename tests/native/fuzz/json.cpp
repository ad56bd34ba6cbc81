// Fuzzes the scanner of the router's JSON bodies, and its index of prompts. Any input must be safe, and valid text must stay valid.
#include "prompts/json.hpp"

#include <cstdlib>
#include <stdexcept>

#include "prompts/index.hpp"

namespace json = kvferry::json;
namespace misses = kvferry::misses;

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

// Adds a prompt twice, and aborts unless the first match lies within it and the second is complete. `bits` chooses the options.
void check_prompt(misses::PromptIndex& index, std::string_view text, uint8_t bits) {
    misses::Prompt prompt({bits & 1 ? text : "", bits & 2 ? text : "", text, bool(bits & 4), bool(bits & 8)}, 1);
    if (bits & 16) prompt.continue_from({{{}, 1, 200}});
    misses::Match match = index.add(prompt, bits & 32, bits & 64, 0);
    if (match.num_bytes + match.changed_bytes.value_or(0) > match.visit.num_bytes) std::abort();
    if (match.base && match.base->id == match.visit.id) std::abort();
    for (size_t first : {size_t(match.num_parts), prompt.parts.size() - 1})
        prompt.measure_output(first), prompt.find_system_message(first), prompt.find_dropped_reasoning(first);
    misses::Match again = index.add(prompt, bits & 32, bits & 64, 0);
    if (again.num_parts != prompt.parts.size() || again.base->id != match.visit.id) std::abort();
    misses::PromptIndex peer(100);
    const auto replayed = peer.replay(index.get_journal());
    if (!replayed || peer.add(prompt, bits & 32, bits & 64, 0).base->id != replayed->id) std::abort();
    peer.replay({text.begin(), text.end()});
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

    misses::PromptIndex index(100);
    for (size_t start = 0, end; start < size; start = end + 1) {  // Each line is a byte of options and a prompt.
        end = std::min(input.find('\n', start + 1), size);
        accepts([&] { check_prompt(index, input.substr(start + 1, end - start - 1), data[start]); });
    }

    std::vector<json::Member> members;
    if (!accepts([&] { size = json::normalize(text.data(), size, &members, 8); })) return 0;
    std::string_view normal(text.data(), size);
    check_normal(normal);
    for (uint8_t bits : {0, 4, 15}) check_prompt(index, normal, bits);
    for (const auto& member : members) check_normal(normal.substr(member.start, member.end - member.start));
    if (auto shape = json::outline(normal, through, kept, 512)) check_normal(*shape);
    check_normal({text.data(), json::drop_members(text.data(), size, "c", through)});
    return 0;
}
