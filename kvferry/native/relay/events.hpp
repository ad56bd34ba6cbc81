// Parses a chunked stream of server-sent events, and rewrites and records its ordinary tokens. Pure.
//
// It reads lines and fields as the WHATWG standard defines them, and writes the normal form of router/payloads/sse.py. It accepts only
// input whose handling needs no decision: comments, and tokens that are one data line. The router's Python code parses the rest.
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
    std::string trail_key;  // If set, it starts each event's last field, whose value is recorded instead of the above.
};

// The native counterpart of failover/journal.py and resume/trail.py. Events are kept in normal form, with their token IDs.
struct Record {
    std::string ids;  // decimal, each followed by a comma; or a trail's records, each followed by a line feed
    std::vector<std::string> first;
    std::deque<std::string> recent;
    size_t num_sent = 0;  // events, not comments
    size_t num_read = 0;  // also counts the events that the client does not get
};

class EventFilter {
public:
    explicit EventFilter(Rules rules) : rules_(std::move(rules)) {}

    // Consumes whole chunks of ordinary events and comments, and appends the client's chunks to `output`. Returns false if the
    // caller must stop, because the next chunk is anything else or the record is full. `unread` then starts at that chunk.
    bool feed(std::string_view input, std::string& output);

    Record record;
    std::string unread;

private:
    void relay(std::string_view data, std::string& output);

    Rules rules_;
    std::string event_;  // scratch space
};

}  // namespace kvferry::relay
