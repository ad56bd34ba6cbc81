// Splits a prompt into its tools, its system prompt and its messages, and hashes each of these parts. Safe on any input.
#pragma once

#include <forward_list>

#include "prompts/json.hpp"

namespace kvferry::misses {

// The positions of a prompt's parts. The first two are empty if the request does not have them.
constexpr size_t kTools = 0, kSystem = 1, kFirstMessage = 2;

// Returns a hash of two hashes.
inline uint64_t combine(uint64_t first, uint64_t second) {
    uint64_t word = (first + 1) * 0x9E3779B97F4A7C15 ^ second;
    word = (word ^ word >> 32) * 0xD6E8FEB86659FD93;
    return word ^ word >> 32;
}

uint64_t hash_text(std::string_view text, uint64_t seed);

// The values of a request's fields, as JSON without whitespace. Each is empty if the request lacks it.
struct Fields {
    std::string_view tools, system, content;
    bool has_messages;   // The content is meant to be an array of messages, or a string that stands for a user's message.
    bool drops_billing;  // The engine removes the line of the system prompt in which Claude Code sends a hash of each request.
};

struct Part {
    std::string_view text;  // Without what changes no token, such as cache hints. Empty in a stored conversation.
    uint64_t hash;
    uint64_t size;  // Its bytes without most of its inline media. Tokens are estimated in proportion to them.
};

// It refers to the text of its fields. The constructor throws std::invalid_argument if it finds that they are not JSON.
class Prompt {
public:
    Prompt(const Fields& fields, uint64_t seed);
    Prompt(Prompt&&) = default;

    // Inserts the messages of a stored conversation, which the engine puts before those of the request.
    void continue_from(const std::vector<Part>& stored);
    // Returns the size of the parts in [first, end).
    uint64_t measure(size_t first, size_t end) const;
    // Returns the size of the model's response that starts at the part `first`.
    uint64_t measure_output(size_t first) const;
    std::optional<size_t> find_system_message(size_t first) const;
    // Returns the first of the old parts with reasoning that a template may omit now, because a user's turn follows them.
    std::optional<size_t> find_dropped_reasoning(size_t num_old) const;

    uint64_t seed;
    std::vector<Part> parts;
    int64_t first_index = 0;  // The index in the request's array of the part at kFirstMessage. Negative after continue_from.
    bool is_text = false;     // It has no messages, but one text or array of token IDs in their place.

private:
    std::string_view join(std::initializer_list<std::string_view> pieces);
    std::string_view remove_spans(std::string_view text, const std::vector<json::Span>& spans);
    std::string_view unwrap_block(std::string_view text);
    void add_part(std::string_view text, size_t num_media_bytes);

    std::forward_list<std::string> edited_;  // The text of the parts that differ from the request's.
};

}  // namespace kvferry::misses
