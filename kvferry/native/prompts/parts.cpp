#include "prompts/parts.hpp"

#include <algorithm>

#define XXH_INLINE_ALL
#include <xxhash.h>

namespace kvferry::misses {
namespace {

using Text = std::string_view;

// A conversation beyond these limits is compared as one text, and any text only by its start.
constexpr size_t kMaxBytes = 16 << 20, kMaxMessages = 4096;
constexpr size_t kMinMediaBytes = 8 << 10, kMaxSearchedBytes = 16 << 10;
// How far from a message's edges its role, its first block and that block's type are expected.
constexpr size_t kRoleBytes = 96, kBlockBytes = 192, kTypeBytes = 256;
// Quotes inside JSON strings are escaped, so the text of a message cannot match the patterns in this file.
constexpr Text kBlockStarts[] = {R"({"type":"text","text":")", R"({"type":"input_text","text":")", R"({"text":")"};

bool contains(Text text, Text word) { return text.find(word) != Text::npos; }
bool starts_with(Text text, Text word) { return text.substr(0, word.size()) == word; }
Text get_tail(Text text, size_t size) { return text.substr(text.size() - std::min(size, text.size())); }

// Returns a message's role, which clients write first or last. An item without one is a tool's output, or else the model's.
Text find_role(Text message) {
    constexpr Text name = R"("role":")", output = R"(_output")";
    const Text head = message.substr(0, kRoleBytes), tail = get_tail(message, kRoleBytes);
    for (Text edge : {head, tail}) {
        if (size_t at = edge.find(name); at != Text::npos) {
            edge.remove_prefix(at + name.size());
            if (size_t end = edge.find('"'); end != Text::npos) return edge.substr(0, end);
        }
    }
    return contains(head, output) || contains(tail, output) ? "tool" : "assistant";
}

bool is_system(Text message) {
    Text role = find_role(message);
    return role == "system" || role == "developer";
}

bool is_output(const Part& part) { return find_role(part.text) == "assistant"; }

bool is_user_turn(const Part& part) {
    return find_role(part.text) == "user" && !contains(part.text.substr(0, kTypeBytes), R"("type":"tool_result")");
}

bool has_reasoning(Text message) {
    message = message.substr(0, kMaxSearchedBytes);
    for (Text name : {R"("reasoning":")", R"("reasoning_content":")"}) {
        size_t at = message.find(name);
        if (at != Text::npos && !starts_with(message.substr(at + name.size()), "\"")) return true;
    }
    return contains(message, R"("type":"thinking")") || contains(message, R"("type":"reasoning")") || contains(message, "</think>");
}

// Returns the lines with which strings start that are Claude Code's billing header, or their blocks if those have nothing else.
std::vector<json::Span> find_billing_headers(Text system) {
    std::vector<json::Span> spans;
    for (size_t at = 0; (at = system.find("\"x-anthropic-billing-header", at)) != Text::npos;) {
        if (at++ && system[at - 2] != ':') continue;
        size_t start = at, end = at;
        while (end < system.size() && system[end] != '"' && system.substr(end, 2) != "\\n") end += 1 + (system[end] == '\\');
        if (end >= system.size()) break;
        if (system[end] != '"') end += 2;
        const size_t done = spans.empty() ? 0 : spans.back().second;
        for (Text opening : kBlockStarts) {
            if (system.substr(end, 1) != "\"" || get_tail(system.substr(done, at - done), opening.size()) != opening) continue;
            start = at - opening.size();
            end = start + json::scan_item(system.substr(start)).text.size();
            break;
        }
        at = spans.emplace_back(start, end).second;
    }
    return spans;
}

}  // namespace

uint64_t hash_text(Text text, uint64_t seed) { return XXH3_64bits_withSeed(text.data(), text.size(), seed); }

Prompt::Prompt(const Fields& fields, uint64_t seed) : seed(seed) {
    Text content = fields.content;
    std::optional<std::vector<json::Item>> items;
    if (fields.has_messages && content.size() <= kMaxBytes) {
        if (starts_with(content, "\"")) content = join({R"([{"role":"user","content":)", content, "}]"});
        items = json::scan_items(content, kMaxMessages);
    }
    is_text = !items;
    if (is_text) items.emplace();
    parts.reserve(kFirstMessage + items->size() + 1);

    json::Item tools = json::scan_item(fields.tools), system = json::scan_item(fields.system);
    add_part(remove_spans(tools.text, tools.hints), tools.num_media_bytes);

    // The system messages at the start of the array belong to the system prompt.
    auto message = items->begin();
    size_t num_inline_bytes = 0;  // With the comma after each.
    for (; message != items->end() && is_system(message->text); ++message, ++first_index) {
        size_t offset = system.text.size() + num_inline_bytes;
        for (auto [start, end] : message->hints) system.hints.emplace_back(offset + start, offset + end);
        system.num_media_bytes += message->num_media_bytes;
        num_inline_bytes += message->text.size() + 1;
    }
    if (first_index) {
        Text messages = content.substr(1, num_inline_bytes - 1);
        system.text = system.text.empty() ? messages : join({system.text, messages});
    }
    Text text = remove_spans(system.text, system.hints);
    if (fields.drops_billing) text = remove_spans(text, find_billing_headers(text));
    add_part(text, system.num_media_bytes);

    for (; message != items->end(); ++message)
        add_part(remove_spans(message->text, message->hints), message->num_media_bytes);
    // Without its closing quote or bracket, a text is a prefix of its continuations.
    if (is_text) add_part(content.substr(0, content.size() - !content.empty()), 0);
}

void Prompt::add_part(Text text, size_t num_media_bytes) {
    if (!is_text || parts.size() < kFirstMessage) text = unwrap_block(text);
    size_t size = text.size() - (text.size() > std::max(kMinMediaBytes, num_media_bytes) ? num_media_bytes : 0);
    text = text.substr(0, kMaxBytes);
    parts.push_back({text, hash_text(text, seed), std::min(size, kMaxBytes)});
}

Text Prompt::join(std::initializer_list<Text> pieces) {
    size_t size = 0;
    for (Text piece : pieces) size += piece.size();
    std::string& joined = edited_.emplace_front();
    joined.reserve(size);
    for (Text piece : pieces) joined += piece;
    return joined;
}

// Returns the text without some of its members or items, and without their commas.
Text Prompt::remove_spans(Text text, const std::vector<json::Span>& spans) {
    if (spans.empty()) return text;
    std::string& kept = edited_.emplace_front();
    kept.reserve(text.size());
    size_t done = 0;
    for (auto [start, end] : spans) {
        kept += text.substr(done, start - done);
        done = end;
        if (get_tail(kept, 1) == ",") {
            kept.pop_back();
        } else if (starts_with(text.substr(end), ",")) {
            ++done;
        }
    }
    return kept += text.substr(done);
}

// Replaces a text block with its string. Clients make a string a block to attach a cache hint, and undo that in the next turn.
Text Prompt::unwrap_block(Text text) {
    constexpr Text closing = R"("}])";
    const Text head = text.substr(0, kBlockBytes);
    const size_t at = head.find("[{");
    for (Text start : kBlockStarts) {
        if (at == Text::npos || !starts_with(head.substr(at + 1), start)) continue;
        size_t first = at + start.size(), last = text.rfind(closing);
        if (last == Text::npos || last <= first) break;
        Text string = text.substr(first, last + 1 - first);
        for (Text type : {R"(,"type":"text")", R"(,"type":"input_text")"})
            if (get_tail(string, type.size()) == type) string.remove_suffix(type.size());
        return join({text.substr(0, at), string, text.substr(last + closing.size())});
    }
    return text;
}

void Prompt::continue_from(const std::vector<Part>& stored) {
    parts.insert(parts.begin() + kFirstMessage, stored.begin(), stored.end());
    first_index -= int64_t(stored.size());
}

uint64_t Prompt::measure(size_t first, size_t end) const {
    uint64_t size = 0;
    for (; first < end; ++first) size += parts[first].size;
    return size;
}

uint64_t Prompt::measure_output(size_t first) const {
    return is_text ? 0 : measure(first, std::find_if_not(parts.begin() + first, parts.end(), is_output) - parts.begin());
}

std::optional<size_t> Prompt::find_system_message(size_t first) const {
    for (; first < parts.size(); ++first)
        if (is_system(parts[first].text)) return first;
    return std::nullopt;
}

std::optional<size_t> Prompt::find_dropped_reasoning(size_t num_old) const {
    size_t index = num_old;
    if (std::any_of(parts.begin() + num_old, parts.end(), is_user_turn))
        while (index > kFirstMessage && !is_user_turn(parts[index - 1])) --index;
    for (; index < num_old; ++index)
        if (is_output(parts[index]) && has_reasoning(parts[index].text)) return index;
    return std::nullopt;
}

}  // namespace kvferry::misses
