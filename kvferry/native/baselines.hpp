// Benchmark baselines: plain copies and socket I/O with no protocol and no code shared with the transports. Python sees
// them as limit_copy, limit_send and limit_receive. Callers check the bounds and release the GIL.
#pragma once
#include <cstddef>
#include <cstdint>

namespace kvferry::baselines {

enum class Store { cached, streamed };

// Copies `count` pages, split into consecutive ranges over `threads` threads including the caller. `cached` uses
// memcpy; `streamed` uses non-temporal stores if AVX2 is available and memcpy otherwise.
void copy(uint8_t* dst, const uint8_t* src, const uint64_t* dst_offsets, const uint64_t* src_offsets, const uint64_t* lengths,
          size_t count, unsigned threads, Store store);

// Sends all pages on a blocking stream socket, up to 1,024 pages or about 1 MiB per call. Throws std::system_error.
void send(int fd, const uint8_t* memory, const uint64_t* offsets, const uint64_t* lengths, size_t count);

// Fills all pages from a blocking stream socket. Throws std::system_error, with ECONNRESET if the peer closes early.
void receive(int fd, uint8_t* memory, const uint64_t* offsets, const uint64_t* lengths, size_t count);

}  // namespace kvferry::baselines
