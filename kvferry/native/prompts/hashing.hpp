// Hash chains over the blocks of a prompt's token IDs.
#pragma once

#include <algorithm>
#include <array>
#include <cstddef>
#include <cstdint>
#include <cstring>
#include <utility>
#include <vector>

namespace kvferry::hashing {

static_assert(__BYTE_ORDER__ == __ORDER_LITTLE_ENDIAN__, "block keys hash little-endian words");

constexpr uint32_t kKeyBytes = 16;

// Unkeyed BLAKE2b (RFC 7693) with a digest of kKeyBytes.
class Blake2b {
public:
    // `message` must be followed by zeros up to a multiple of 128 bytes, and must not be empty.
    static void hash(const uint8_t* message, size_t size, uint8_t* digest) {
        std::array<uint64_t, 8> state = kInitial;
        state[0] ^= 0x01010000 | kKeyBytes;
        for (size_t done = 0; done < size; done += 128) compress(state, message + done, std::min(done + 128, size), done + 128 >= size);
        std::memcpy(digest, state.data(), kKeyBytes);
    }

    static constexpr size_t kLanes = 4;
    using Block = std::array<uint64_t, 16>;

    // Hashes kLanes messages of 1 to 128 bytes each, which are followed by zeros. With AVX2, it does all at once.
    static void hash_short(const Block* messages, const uint64_t* sizes, uint8_t* digests) {
#ifdef __x86_64__
        if (__builtin_cpu_supports("avx2")) return hash_in_lanes(messages, sizes, digests);
#endif
        for (size_t lane = 0; lane < kLanes; ++lane)
            hash(reinterpret_cast<const uint8_t*>(messages[lane].data()), sizes[lane], digests + lane * kKeyBytes);
    }

private:
    static constexpr std::array<uint64_t, 8> kInitial = {
        0x6a09e667f3bcc908, 0xbb67ae8584caa73b, 0x3c6ef372fe94f82b, 0xa54ff53a5f1d36f1,
        0x510e527fade682d1, 0x9b05688c2b3e6c1f, 0x1f83d9abfb41bd6b, 0x5be0cd19137e2179,
    };
    // Each round's order of the message words, one per hex digit.
    static constexpr uint64_t kOrders[10] = {
        0x0123456789abcdef, 0xea489fd61c02b753, 0xb8c052fdae367194, 0x7931dcbe265a40f8, 0x905724afe1bc683d,
        0x2c6a0b834d75fe19, 0xc51fed4a0763928b, 0xdb7ec13950f4862a, 0x6fe9b308c2d714a5, 0xa2847615fb9e3cd0,
    };

#if defined(__has_builtin) && defined(__x86_64__)
#if __has_builtin(__builtin_shufflevector)
#define KVFERRY_SHUFFLES_BYTES
    template <int kBytes, typename Word, size_t... kPlaces>
    [[gnu::always_inline]] static void rotate_bytes(Word& word, std::index_sequence<kPlaces...>) {
        using Bytes [[gnu::vector_size(32)]] = uint8_t;
        const Bytes bytes = (Bytes)word;
        word = (Word)__builtin_shufflevector(bytes, bytes, (kPlaces / 8 * 8 + (kPlaces + kBytes) % 8)...);
    }
#endif
#endif

    template <int kBits, typename Word>
    [[gnu::always_inline]] static void xor_and_rotate(Word& word, const Word& other) {
        word ^= other;
#ifdef KVFERRY_SHUFFLES_BYTES
        // AVX2 cannot rotate, but it can move whole bytes in one instruction.
        if constexpr (sizeof word == 32 && kBits % 8 == 0) return rotate_bytes<kBits / 8>(word, std::make_index_sequence<32>());
#endif
        word = word >> kBits | word << (64 - kBits);
    }

    // One of the 96 mixing steps. Each round mixes the four columns and then the four diagonals.
    template <size_t kStep, typename Word>
    [[gnu::always_inline]] static void mix(Word* v, const Word* words) {
        constexpr size_t column = kStep % 4, slant = kStep / 4 % 2, pair = kOrders[kStep / 8 % 10] >> (56 - kStep % 8 * 8) & 0xFF;
        Word &a = v[column], &b = v[4 + (column + slant) % 4];
        Word &c = v[8 + (column + 2 * slant) % 4], &d = v[12 + (column + 3 * slant) % 4];
        a += b + words[pair >> 4], xor_and_rotate<32>(d, a), c += d, xor_and_rotate<24>(b, c);
        a += b + words[pair & 15], xor_and_rotate<16>(d, a), c += d, xor_and_rotate<63>(b, c);
    }

    template <typename Word, size_t... kSteps>
    [[gnu::always_inline]] static void mix_all(Word* v, const Word* words, std::index_sequence<kSteps...>) {
        (mix<kSteps>(v, words), ...);
    }

    static void compress(std::array<uint64_t, 8>& state, const uint8_t* block, uint64_t num_bytes, bool is_last) {
        uint64_t v[16], words[16];
        std::memcpy(words, block, sizeof words);
        for (size_t i = 0; i < 8; ++i) v[i] = state[i], v[i + 8] = kInitial[i];
        v[12] ^= num_bytes;
        if (is_last) v[14] = ~v[14];
        mix_all(v, words, std::make_index_sequence<96>());
        for (size_t i = 0; i < 8; ++i) state[i] ^= v[i] ^ v[i + 8];
    }

#ifdef __x86_64__
    [[gnu::target("avx2")]] static void hash_in_lanes(const Block* messages, const uint64_t* sizes, uint8_t* digests) {
        using Lanes [[gnu::vector_size(kLanes * sizeof(uint64_t))]] = uint64_t;
        std::array<uint64_t, 8> state = kInitial;
        state[0] ^= 0x01010000 | kKeyBytes;
        Lanes v[16], words[16];
        for (size_t i = 0; i < 16; ++i) words[i] = Lanes{messages[0][i], messages[1][i], messages[2][i], messages[3][i]};
        for (size_t i = 0; i < 8; ++i) v[i] = Lanes{} + state[i], v[i + 8] = Lanes{} + kInitial[i];
        v[12] ^= Lanes{sizes[0], sizes[1], sizes[2], sizes[3]};
        v[14] = ~v[14];
        mix_all(v, words, std::make_index_sequence<96>());
        for (size_t lane = 0; lane < kLanes; ++lane) {
            const uint64_t digest[] = {state[0] ^ v[0][lane] ^ v[8][lane], state[1] ^ v[1][lane] ^ v[9][lane]};
            std::memcpy(digests + lane * kKeyBytes, digest, kKeyBytes);
        }
    }
#endif
};

// Returns the concatenated keys of kvferry.keys.block_keys, given the chain's root. They are stored data.
inline std::vector<uint8_t> chain_keys(const uint8_t* root, const uint32_t* tokens, size_t num_blocks, uint32_t block_tokens) {
    std::vector<uint8_t> keys(num_blocks * kKeyBytes);
    if (!num_blocks) return keys;
    const uint32_t block_bytes = 4 * block_tokens;
    const size_t header = 4 + kKeyBytes + 4, size = header + block_bytes;
    std::vector<uint8_t> message(size + 128);
    std::memcpy(&message[0], &kKeyBytes, 4);
    std::memcpy(&message[header - 4], &block_bytes, 4);
    for (size_t i = 0; i < num_blocks; ++i) {
        std::memcpy(&message[4], i ? &keys[(i - 1) * kKeyBytes] : root, kKeyBytes);
        std::memcpy(&message[header], tokens + i * block_tokens, block_bytes);
        Blake2b::hash(message.data(), size, &keys[i * kKeyBytes]);
    }
    return keys;
}

// Returns a fast chain of 64-bit hashes, which is neither stored nor collision-resistant.
inline std::vector<int64_t> chain_hashes(int64_t parent, const uint32_t* tokens, size_t num_blocks, uint32_t block_tokens) {
    std::vector<int64_t> hashes(num_blocks);
    uint64_t state = parent;
    for (int64_t& hash : hashes) {
        for (const uint32_t* end = tokens + block_tokens; tokens != end; ++tokens) {
            state = (state + *tokens + 1) * 0x9E3779B97F4A7C15;
            state ^= state >> 29;
        }
        hash = int64_t(state);
    }
    return hashes;
}

}  // namespace kvferry::hashing
