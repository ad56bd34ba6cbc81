// libFuzzer harness for the router's event filter. An input's first byte selects the rules and the framing, and its second the
// size of a read. Besides memory errors, it detects a result that depends on that size, and data that is lost or invented.
// tests/router/backends/proxy/test_native_relay.py compares the filter with the Python relay.
#include "relay/events.hpp"

#include <cstdint>
#include <cstdio>
#include <cstdlib>

#define REQUIRE(condition) ((condition) ? void() : (fprintf(stderr, "line %d: %s\n", __LINE__, #condition), abort()))

namespace {

using namespace kvferry::relay;
using Bytes = std::string_view;

// Makes a chunk of each run of bytes up to a zero, because the fuzzer rarely guesses a size.
std::string frame(Bytes input) {
    std::string framed;
    while (!input.empty()) {
        Bytes payload = input.substr(0, input.find('\0'));
        char size[32];
        framed.append(size, snprintf(size, sizeof size, "%zx\r\n", payload.size())).append(payload) += "\r\n";
        input.remove_prefix(std::min(payload.size() + 1, input.size()));
    }
    return framed;
}

std::string unframe(std::string chunks) {
    std::string payloads;
    while (!chunks.empty()) {
        size_t num_digits, size = std::stoul(chunks, &num_digits, 16);
        REQUIRE(size && chunks.substr(num_digits, 2) == "\r\n" && chunks.substr(num_digits + 2 + size, 2) == "\r\n");
        payloads += chunks.substr(num_digits + 2, size);
        chunks.erase(0, num_digits + size + 4);
    }
    return payloads;
}

// Returns the value of each data line.
std::vector<std::string> list_data(const std::string& stream) {
    std::vector<std::string> values;
    for (size_t start = 0, end; (end = stream.find_first_of("\r\n", start)) != Bytes::npos; start = end + 1) {
        std::string line = stream.substr(start, end - start);
        if (line.rfind("data:", 0) == 0) values.push_back(line.substr(line[5] == ' ' ? 6 : 5));
    }
    return values;
}

// Returns the output, and leaves all input that was not relayed in the filter.
std::string run(EventFilter& filter, Bytes input, size_t read_size) {
    std::string output;
    for (bool goes_on = true; goes_on && !input.empty();) {
        std::vector<char> read(input.begin(), input.begin() + std::min(read_size, input.size()));  // so that ASan knows its end
        goes_on = filter.feed({read.data(), read.size()}, output);
        input.remove_prefix(read.size());
    }
    filter.unread += input;
    return output;
}

}  // namespace

extern "C" int LLVMFuzzerTestOneInput(const uint8_t* data, size_t size) {
    if (size < 2) return 0;
    Bytes raw(reinterpret_cast<const char*>(data) + 2, size - 2);
    std::string input = data[0] & 1 ? frame(raw) : std::string(raw);
    Rules rules{(data[0] & 2) != 0, (data[0] & 4) != 0, data[0] & 8 ? "" : R"(,"token_ids":null)", 2, 3, data[0] & 16 ? ",T:" : ""};
    EventFilter whole(rules), pieces(rules);
    std::string output = run(whole, input, input.size());

    REQUIRE(run(pieces, input, data[1] + 1u) == output && pieces.unread == whole.unread);
    REQUIRE(pieces.record.ids == whole.record.ids && pieces.record.recent == whole.record.recent);
    REQUIRE(whole.record.first.size() <= rules.max_first && whole.record.recent.size() <= rules.max_recent);
    size_t num_consumed = input.size() - whole.unread.size();
    REQUIRE(input.substr(num_consumed) == whole.unread);
    std::string sent = unframe(output), consumed = unframe(input.substr(0, num_consumed));
    REQUIRE((rules.records && rules.hides_ids) || !rules.trail_key.empty() || list_data(sent) == list_data(consumed));
    REQUIRE(sent.find('\r') == Bytes::npos && whole.record.num_sent == list_data(sent).size());
    for (const std::string& data : list_data(consumed))
        REQUIRE(data.find(R"("finish_reason":")") == Bytes::npos && data.find(R"("prompt_token_ids":[)") == Bytes::npos);
    return 0;
}
