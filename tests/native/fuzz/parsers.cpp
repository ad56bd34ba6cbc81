// libFuzzer harness for the native parsers of untrusted bytes. An input's first byte selects the parser, and the rest is what
// the peer sends. Besides memory errors, it detects any access outside the granted bytes, which are the only unpoisoned ones.
#include <linux/sockios.h>
#include <sanitizer/asan_interface.h>
#include <sys/ioctl.h>
#include <sys/mman.h>

#include <algorithm>
#include <cstdio>
#include <cstdlib>
#include <filesystem>
#include <fstream>
#include <random>
#include <string_view>

#include "endpoint.hpp"

#define REQUIRE(condition) ((condition) ? void() : (fprintf(stderr, "line %d: %s\n", __LINE__, #condition), abort()))

namespace {

using namespace kvferry;
using Bytes = std::string_view;

constexpr uint64_t kRegionBytes = 1024, kGrantOffset = 256, kGrantBytes = 256, kWindow = 7;
constexpr uint32_t kEpoch = 1, kQueueBytes = 4 * kMaxNoteBytes, kNumReplies = 16;

template <typename T>
std::string encode(const T& value) {
    return {reinterpret_cast<const char*>(&value), sizeof value};
}

template <typename T>
T consume(Bytes& input) {
    T value{};
    input.remove_prefix(input.copy(reinterpret_cast<char*>(&value), sizeof value));
    return value;
}

// An endpoint with one grant and one region without a grant, and a socket pair whose `peer` end the harness drives.
struct Node {
    Node() {
        ASAN_POISON_MEMORY_REGION(memory.data(), kRegionBytes);
        ASAN_UNPOISON_MEMORY_REGION(memory.data() + kGrantOffset, kGrantBytes);
        region = endpoint.add_region(memory.data(), kRegionBytes);
        closed_region = endpoint.add_region(closed.data(), kRegionBytes);
        REQUIRE(endpoint.open_window(kWindow, kEpoch, region, &kGrantOffset, &kGrantBytes, 1) == Endpoint::OpenResult::ok);
        int ends[2];
        REQUIRE(socketpair(AF_UNIX, SOCK_STREAM, 0, ends) == 0);
        own = Fd(ends[0]), peer = Fd(ends[1]);
    }

    // Sends `input` followed by end of stream, and waits until the endpoint has hung up.
    void exchange(Bytes input) {
        send(peer.get(), input.data(), input.size(), MSG_NOSIGNAL);
        shutdown(peer.get(), SHUT_WR);
        char replies[4096];
        while (ssize_t size = recv(peer.get(), replies, sizeof replies, 0))
            if (size < 0 && errno != EINTR) break;
    }

    // Returns whether the grant was written. ASan misses streaming stores, so this also checks that nothing else was.
    bool finish() {
        endpoint.close();
        ASAN_UNPOISON_MEMORY_REGION(memory.data(), kRegionBytes);
        auto is_set = [](uint8_t byte) { return byte != 0; };
        auto grant = memory.begin() + kGrantOffset;
        REQUIRE(std::none_of(memory.begin(), grant, is_set) && std::none_of(grant + kGrantBytes, memory.end(), is_set));
        REQUIRE(std::none_of(closed.begin(), closed.end(), is_set));
        return std::any_of(grant, grant + kGrantBytes, is_set);
    }

    Request request(uint64_t id) const { return {id, 0, kWindow, kEpoch, {}, region, 0, INFINITY}; }

    std::vector<uint8_t> memory = std::vector<uint8_t>(kRegionBytes), closed = memory;
    Endpoint endpoint{1};
    uint32_t region, closed_region;
    Fd own, peer;
};

// Each parser's function returns whether the input had the effect of a valid message.

bool tcp_commands(Bytes input) {
    Node node;
    node.endpoint.serve_tcp(0, std::move(node.own));
    node.exchange(input);
    return node.finish();
}

// The input starts with the size of the pieces in which the rest arrives, so that the parser is suspended within frames.
bool tcp_commands_in_pieces(Bytes input) {
    Node node;
    node.endpoint.serve_tcp(0, std::move(node.own));
    for (size_t size = consume<uint8_t>(input) + 1u; input.size() > size; input.remove_prefix(size)) {
        send(node.peer.get(), input.data(), size, MSG_NOSIGNAL);
        char replies[4096];
        for (int unread = 1; unread && is_open(node.peer.get()); sched_yield()) {
            recv(node.peer.get(), replies, sizeof replies, MSG_DONTWAIT);
            ioctl(node.peer.get(), SIOCOUTQ, &unread);
        }
    }
    node.exchange(input);
    return node.finish();
}

bool tcp_replies(Bytes input) {
    Node node;
    auto link = node.endpoint.connect_tcp(1 << 20);
    link->add_stream(std::move(node.own));
    REQUIRE(link->submit(node.request(1), {{kGrantOffset, 0, 8}, {kGrantOffset + kGrantBytes - 8, 64, 8}}) == Status::ok);
    REQUIRE(link->submit(node.request(2), {{kGrantOffset + 64, 0, 8}}) == Status::ok);
    char commands[2 * sizeof(Command) + 3 * sizeof(RemoteExtent) + 24 + 4 * sizeof(uint64_t)];
    for (size_t left = sizeof commands; left;) left -= std::max<ssize_t>(0, recv(node.peer.get(), commands, left, 0));
    send(node.peer.get(), input.data(), input.size(), MSG_NOSIGNAL);
    shutdown(node.peer.get(), SHUT_WR);
    std::vector<Completion> completions;
    while (link->streams() && completions.size() < 2) link->poll(1e-4, completions);
    link->end();
    link->poll(0, completions);
    REQUIRE(completions.size() == 2 && !node.finish());
    return completions[0].status == Status::ok;
}

// The input is the queue's head position, a number of 8-byte words before the wrap-around at which to start, and the entries.
bool shm_commands(Bytes input) {
    Node node;
    Fd fd = make_ring(kQueueBytes, kNumReplies);
    RingMap ring(fd.get());
    uint64_t head = consume<uint64_t>(input), start = (kQueueBytes - 8 * consume<uint8_t>(input)) % kQueueBytes;
    std::vector<uint8_t> source(kRegionBytes, 1);
    PeerMemories memories;
    memories.push_back(std::make_unique<PeerMemory>(PeerMemory::Source::process, -1, getpid(),
                                                    reinterpret_cast<uint64_t>(source.data()), kRegionBytes));
    Fd doorbell = make_event();
    for (uint64_t at = 0; at < start; at += kMaxNoteBytes) {  // Empty notes advance the reader to the start position.
        Command note{static_cast<uint32_t>(std::min<uint64_t>(kMaxNoteBytes, start - at)), Kind::note};
        memcpy(ring.sq() + at, &note, sizeof note);
    }
    ring.head().sq_head = start;
    node.endpoint.serve_shm(std::move(node.own), fd.get(), Fd::copy_of(doorbell.get()), make_event(), std::move(memories));
    while (ring.head().sq_tail != start) sched_yield();
    for (size_t i = 0; i < input.size(); ++i) ring.sq()[(start + i) % kQueueBytes] = input[i];
    ring.head().sq_head = start + head;
    node.exchange({});
    return node.finish();
}

// The input is the reply queue's head, the command queue's tail, and the replies.
bool shm_replies(Bytes input) {
    Node node;
    Fd fd = make_ring(kQueueBytes, kNumReplies);
    RingMap ring(fd.get());
    auto link = node.endpoint.connect_shm(std::move(node.own), fd.get(), make_event(), make_event());
    REQUIRE(link->submit(node.request(1), {{kGrantOffset, 0, 8}}) == Status::ok);
    ring.head().cq_head = consume<uint64_t>(input);
    ring.head().sq_tail = consume<uint64_t>(input);
    input.copy(reinterpret_cast<char*>(ring.cq()), kNumReplies * sizeof(Reply));
    std::vector<Completion> completions;
    link->poll(0, completions);
    link->end();
    link->poll(0, completions);
    REQUIRE(completions.size() == 1 && !node.finish());
    return completions[0].status == Status::ok;
}

// The input is XORed into the header of a valid segment.
void corrupt_header(int fd, Bytes input) {
    char header[256];
    REQUIRE(pread(fd, header, sizeof header, 0) == sizeof header);
    for (size_t i = 0; i < std::min(input.size(), sizeof header); ++i) header[i] ^= input[i];
    REQUIRE(pwrite(fd, header, sizeof header, 0) == sizeof header);
}

bool ring_header(Bytes input) try {
    Fd fd = make_ring(kQueueBytes, kNumReplies);
    corrupt_header(fd.get(), input);
    RingMap ring(fd.get());
    auto* end = reinterpret_cast<uint8_t*>(ring.cq() + ring.cq_entries());
    REQUIRE(end - reinterpret_cast<uint8_t*>(&ring.head()) <= lseek(fd.get(), 0, SEEK_END));
    return true;
} catch (const std::invalid_argument&) {
    return false;
}

constexpr bool (*kParsers[])(Bytes) = {tcp_commands, tcp_replies, shm_commands, shm_replies, ring_header, tcp_commands_in_pieces};

// Returns one valid input per parser.
std::vector<std::string> make_seeds() {
    Node node;
    Command write{kMagic, Kind::write, 0, 0, 1, 0, 1, kWindow, kEpoch, node.region, {}, 1, 0, 8}, refused = write, entry = write;
    refused.op = 2, refused.region = node.closed_region;
    entry.magic_or_size = sizeof(Command) + sizeof(Extent);
    std::string extent = encode(RemoteExtent{kGrantOffset + kGrantBytes - 8, 8}), payload(8, 'x');
    auto ack = [](uint64_t op) { return encode(Reply{kMagic, ReplyKind::ack, 0, 0, op}); };
    node.finish();
    return {
        encode(write) + extent + payload + encode(refused) + extent + payload + encode(Command{kMagic, Kind::note}),
        ack(1) + ack(2),
        encode(uint64_t{entry.magic_or_size}) + '\x10' + encode(entry) + encode(Extent{0, kGrantOffset, 8}),
        encode(uint64_t{1}) + encode(uint64_t{0}) + ack(1),
        std::string(20, 0),
        '\x06' + encode(write) + extent + payload + encode(refused) + extent + payload,
    };
}

}  // namespace

// Writes the seeds to the corpus directory, which is the first argument, after checking that each reaches its parser's end.
extern "C" int LLVMFuzzerInitialize(int* argc, char*** argv) {
    if (*argc < 2 || !std::filesystem::is_directory((*argv)[1])) return 0;
    auto seeds = make_seeds();
    for (size_t i = 0; i < std::size(kParsers); ++i) {
        fprintf(stderr, "checking seed %zu\n", i);
        REQUIRE(kParsers[i](seeds.at(i)));
        std::ofstream(std::string((*argv)[1]) + "/seed-" + std::to_string(i), std::ios::binary) << char(i) << seeds[i];
    }
    return 0;
}

extern "C" size_t LLVMFuzzerMutate(uint8_t* data, size_t size, size_t max_size);

// Most generic mutations invalidate a frame's header. Half of the time, move one number slightly instead, to probe bounds.
extern "C" size_t LLVMFuzzerCustomMutator(uint8_t* data, size_t size, size_t max_size, unsigned seed) {
    std::mt19937 random(seed);
    std::vector<size_t> numbers;
    for (size_t at = 1; at + sizeof(uint32_t) <= size; ++at)
        if (data[at] && !data[at + 2] && !data[at + 3]) numbers.push_back(at);
    if (numbers.empty() || random() % 2) return LLVMFuzzerMutate(data, size, max_size);
    uint8_t* field = data + numbers[random() % numbers.size()];
    uint32_t value;
    memcpy(&value, field, sizeof value);
    value += random() % 17 - 8;
    memcpy(field, &value, sizeof value);
    return size;
}

extern "C" int LLVMFuzzerTestOneInput(const uint8_t* data, size_t size) {
    Bytes input(reinterpret_cast<const char*>(data), size);
    auto parser = kParsers[consume<uint8_t>(input) % std::size(kParsers)];
    parser(input);
    return 0;
}
