// Binds the copies and checksums of extents in local buffers.
#include <algorithm>
#include <cstring>
#include <thread>

#include "bindings/support.hpp"
#include "common/copying.hpp"
#include "common/hash_workers.hpp"

#define XXH_INLINE_ALL
#if defined(__x86_64__) && !defined(__clang__)
#include <immintrin.h>
#define KVFERRY_CAN_COPY_AND_HASH __builtin_cpu_supports("avx2")
#define XXH_VECTOR XXH_AVX2
#pragma GCC push_options
#pragma GCC target("avx2")
#include <xxhash.h>
#pragma GCC pop_options
#else
#define KVFERRY_CAN_COPY_AND_HASH true
#include <xxhash.h>
#endif

namespace kvferry::bindings {
namespace {

void require_extents(const Bytes& dst, const ReadableBytes& src, const Words& dst_offsets, const Words& src_offsets,
                     const Words& lengths) {
    require(dst_offsets.size() == lengths.size() && src_offsets.size() == lengths.size(),
            "the offset and length arrays must have the same size");
    require(contains(dst.size(), dst_offsets, lengths) && contains(src.size(), src_offsets, lengths),
            "each extent needs an offset and a length within the buffer");
}

void copy(Bytes dst, ReadableBytes src, Words dst_offsets, Words src_offsets, Words lengths, int threads) {
    require(threads >= 1, "threads must be at least 1");
    require_extents(dst, src, dst_offsets, src_offsets, lengths);
    ReleasedGil released;
    std::vector<Extent> extents(lengths.size());
    uint64_t total = 0;
    for (size_t i = 0; i < extents.size(); ++i) {
        extents[i] = {src_offsets.data()[i], dst_offsets.data()[i], lengths.data()[i]};
        total += extents[i].length;
    }
    // Give each thread roughly the same number of bytes.
    std::vector<std::thread> others;
    size_t first = 0;
    for (int part = 0; part < threads; ++part) {
        size_t last = first;
        if (part + 1 == threads) last = extents.size();
        else
            for (uint64_t bytes = 0; last < extents.size() && bytes < total / static_cast<unsigned>(threads); ++last)
                bytes += extents[last].length;
        auto run = [&, first, last] { copy_extents(dst.data(), src.data(), extents.data() + first, last - first); };
        if (part + 1 == threads) run();
        else others.emplace_back(run);
        first = last;
    }
    for (auto& other : others) other.join();
}

void require_groups(uint64_t size, const Words& offsets, const Words& lengths, const Words& ends) {
    require(offsets.size() == lengths.size() && contains(size, offsets, lengths),
            "each extent needs an offset and a length within the buffer");
    require(std::is_sorted(ends.data(), ends.data() + ends.size()) &&
                (!ends.size() || ends.data()[ends.size() - 1] <= lengths.size()),
            "ends must be sorted and must not exceed the number of extents");
}

struct PyHasher {
    std::shared_ptr<SharedHasher> shared;

    void require_within(uint64_t size) const {
        require(shared->hasher.limit() <= size, "each extent needs an offset and a length within the buffer");
    }
};

struct PyHashWorkers {
    explicit PyHashWorkers(ReadableBytes memory) : memory(memory), workers(memory.data()) {}

    ReadableBytes memory;  // Outlives the workers.
    HashWorkers workers;
};

// The extents that a checksum covers in block 0 of a pool, whose blocks are `stride` bytes apart.
struct BlockPattern {
    std::vector<uint64_t> offsets, lengths;
    uint64_t stride;

    PyHasher plan(const std::vector<uint32_t>& blocks) const {
        std::vector<uint64_t> all_offsets, all_lengths, ends;
        for (uint64_t block : blocks) {
            require(!block || stride <= INT64_MAX / block, "a block is outside the address space");
            for (uint64_t offset : offsets) all_offsets.push_back(block * stride + offset);
            all_lengths.insert(all_lengths.end(), lengths.begin(), lengths.end());
            ends.push_back(all_lengths.size());
        }
        return {std::make_shared<SharedHasher>(std::move(all_offsets), std::move(all_lengths), ends)};
    }
};

std::vector<uint64_t> own(const Words& words) { return {words.data(), words.data() + words.size()}; }

[[gnu::cold]] void bind_hasher(nb::module_& m) {
    nb::class_<BlockPattern>(m, "BlockPattern")
        .def("__init__",
             [](BlockPattern* self, Words offsets, Words lengths, uint64_t stride) {
                 require(offsets.size() == lengths.size() && contains(INT64_MAX, offsets, lengths), "the extents are invalid");
                 new (self) BlockPattern{own(offsets), own(lengths), stride};
             })
        .def("plan", &BlockPattern::plan);
    nb::class_<PyHasher>(m, "Hasher")
        .def("__init__",
             [](PyHasher* self, Words offsets, Words lengths, Words ends) {
                 require_groups(INT64_MAX, offsets, lengths, ends);
                 new (self) PyHasher{std::make_shared<SharedHasher>(own(offsets), own(lengths), own(ends))};
             })
        .def_prop_ro("num_remaining", [](const PyHasher& self) { return self.shared->hasher.count_remaining(); })
        .def(
            "advance",
            [](PyHasher& self, ReadableBytes memory, uint32_t done, uint32_t total) {
                self.require_within(memory.size());
                std::optional<ReleasedGil> released;
                if (self.shared->hasher.count_remaining()) released.emplace();
                return self.shared->advance(memory.data(), done, total);
            },
            "memory"_a.noconvert(), "done"_a, "total"_a);
    nb::class_<PyHashWorkers>(m, "HashWorkers")
        .def(nb::init<ReadableBytes>(), "memory"_a.noconvert())
        .def("start",
             [](PyHashWorkers& self, const PyHasher& hasher, uint32_t done, uint32_t total) {
                 if (!self.memory.is_valid()) return;
                 hasher.require_within(self.memory.size());
                 self.workers.start(hasher.shared, done, total);
             })
        .def("close", [](PyHashWorkers& self) {
            self.workers.close();
            self.memory = {};
        });
}

std::vector<uint64_t> checksums(ReadableBytes memory, Words offsets, Words lengths, Words ends) {
    require_groups(memory.size(), offsets, lengths, ends);
    ReleasedGil released;
    std::vector<uint64_t> digests(ends.size());
    checksum_extents(memory.data(), offsets.data(), lengths.data(), ends.data(), ends.size(), digests.data());
    return digests;
}

// Steps this short let the CPU hash one while the stores of the previous one drain, so the checksum is almost free.
constexpr uint64_t kStepBytes = 1024;
constexpr uint64_t kAheadBytes = 4096;

// Copies a step past the cache and prefetches one at `ahead`. Call finish_steps() before publishing the copies.
#if defined(__x86_64__) && !defined(__clang__)
__attribute__((target("avx2"))) void copy_step(uint8_t* dst, const uint8_t* src, uint64_t length, uintptr_t ahead) {
    if (length < kStepBytes || reinterpret_cast<uintptr_t>(dst) % 64) {
        memcpy(dst, src, length);
        return;
    }
    for (uint64_t at = 0; at < kStepBytes; at += 64) {
        __builtin_prefetch(reinterpret_cast<const void*>(ahead + at), 0, 2);
        auto* from = reinterpret_cast<const __m256i*>(src + at);
        auto* to = reinterpret_cast<__m256i*>(dst + at);
        _mm256_stream_si256(to, _mm256_loadu_si256(from));
        _mm256_stream_si256(to + 1, _mm256_loadu_si256(from + 1));
    }
}
void finish_steps() { _mm_sfence(); }
#else
void copy_step(uint8_t* dst, const uint8_t* src, uint64_t length, uintptr_t) { memcpy(dst, src, length); }
void finish_steps() {}
#endif

// Hashes the source of each step right after copying it, while it is still in the L1 cache.
std::vector<uint64_t> copy_and_hash(Bytes dst, ReadableBytes src, Words dst_offsets, Words src_offsets, Words lengths,
                                    Words ends) {
    require_extents(dst, src, dst_offsets, src_offsets, lengths);
    require_groups(src.size(), src_offsets, lengths, ends);
    ReleasedGil released;
    std::vector<uint64_t> digests(ends.size());
    XXH3_state_t state;
    XXH3_INITSTATE(&state);
    for (size_t i = 0, at = 0; i < digests.size(); ++i) {
        XXH3_64bits_reset(&state);
        for (; at < ends.data()[i]; ++at) {
            const uint8_t* from = src.data() + src_offsets.data()[at];
            const uint8_t* next = src.data() + src_offsets.data()[std::min(at + 1, lengths.size() - 1)];
            uint8_t* to = dst.data() + dst_offsets.data()[at];
            const uint64_t size = lengths.data()[at];
            for (uint64_t done = 0; done < size; done += kStepBytes) {
                uint64_t length = std::min(kStepBytes, size - done), ahead = done + std::min(kAheadBytes, size);
                uintptr_t base = ahead < size ? reinterpret_cast<uintptr_t>(from) : reinterpret_cast<uintptr_t>(next) - size;
                copy_step(to + done, from + done, length, base + ahead);
                XXH3_64bits_update(&state, from + done, length);
            }
        }
        digests[i] = XXH3_64bits_digest(&state);
    }
    finish_steps();
    return digests;
}

}  // namespace

void bind_buffers(nb::module_& m) {
    m.def("copy", &copy, "dst"_a.noconvert(), "src"_a.noconvert(), "dst_offsets"_a, "src_offsets"_a, "lengths"_a,
          "threads"_a = 1);
    m.def("checksums", &checksums, "memory"_a.noconvert(), "offsets"_a, "lengths"_a, "ends"_a);
    if (KVFERRY_CAN_COPY_AND_HASH)
        m.def("copy_and_hash", &copy_and_hash, "dst"_a.noconvert(), "src"_a.noconvert(), "dst_offsets"_a, "src_offsets"_a,
              "lengths"_a, "ends"_a);
    bind_hasher(m);
}

}  // namespace kvferry::bindings
