// Parses a chunked stream of server-sent events, and rewrites and records its ordinary tokens. Pure.
//
// It accepts only input whose handling needs no decision. The router's Python code parses the rest, including all errors.
#pragma once

#include <deque>
#include <string>
#include <string_view>
#include <vector>

namespace kvferry::relay {

constexpr size_t kMaxChunkBytes = 64 << 10;
constexpr size_t kMaxIdBytes = 64 << 10;

// What to record of a stream. The default records nothing and changes no event.
struct Rules {
    bool records = false;
    bool hides_ids = false;
    std::string no_ids;  // replaces hidden token IDs
    size_t max_first = 0, max_recent = 0;
};

// The native counterpart of failover/journal.py. Events are kept as the engine sent them.
struct Record {
    std::string ids;  // decimal, each followed by a comma
    std::vector<std::string> first;
    std::deque<std::string> recent;
    size_t num_sent = 0;
};

// Returns whether an event, including its blank line, is a token that neither ends the response nor describes the prompt.
bool is_ordinary(std::string_view event);

class EventFilter {
public:
    explicit EventFilter(Rules rules) : rules_(std::move(rules)) {}

    // Consumes whole chunks of ordinary events, and appends the client's chunks to `output`. Returns false if the caller must
    // stop, because the next chunk is anything else or the record is full. `unread` then starts at that chunk.
    bool feed(std::string_view input, std::string& output);

    Record record;
    std::string unread;

private:
    void relay(std::string_view event, std::string& output);

    Rules rules_;
};

}  // namespace kvferry::relay
