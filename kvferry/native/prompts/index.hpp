// Remembers the hashes of recent prompts, and finds how a new one relates to them.
//
// One bounded map holds all of the following, so that they are forgotten together. Each key includes the prompts' secret seed.
// - Each prefix of whole parts, for its tenant: the last request that had it. If the tenant uses several variants (models or
//   options), also the last request with each of those.
// - Within the first parts that were new, prefixes of growing length: likewise.
// - Each part on its own, and some excerpts of those first parts, for its tenant: the position at which it last was. Known content
//   behind an unknown prefix is what distinguishes a prompt that has changed from a new one.
// - Each whole prompt, and its tools with its system prompt, for all tenants: the last tenant. Only `foreign_bytes` depends on it.
#pragma once

#include "prompts/parts.hpp"

namespace kvferry::misses {

// A request that was added. Its ID is reused once no hash refers to it.
struct Visit {
    uint64_t id, variant, instance, num_parts, num_bytes, last_hash;
    size_t num_references;
};

// The fields are described in router/misses/memory.py.
struct Match {
    Visit visit;
    std::optional<Visit> base;
    uint64_t num_parts, num_bytes, foreign_bytes;
    bool extends;
    std::optional<uint64_t> changed_bytes;  // Known content that follows a difference in the first unknown part.
    bool is_truncated;                      // That content has moved toward the start.
};

// A hash table with linear probing, from which nothing is removed. Keys must be well mixed, and not 0.
class Table {
public:
    const uint64_t* find(uint64_t key) const;
    // Returns the value that the key had before.
    std::optional<uint64_t> set(uint64_t key, uint64_t value);
    void prefetch(uint64_t key) const { __builtin_prefetch(&entries_[get_home(key)]); }
    void clear();
    size_t size() const { return size_; }

private:
    struct Entry {
        uint64_t key, value;
    };

    size_t get_home(uint64_t key) const { return key >> 32 & (entries_.size() - 1); }
    size_t locate(uint64_t key) const;

    std::vector<Entry> entries_ = std::vector<Entry>(64);
    size_t size_ = 0;
};

// Keeps between half and all of `max_hashes`, in two generations. Not thread-safe.
class PromptIndex {
public:
    explicit PromptIndex(size_t max_hashes) : max_hashes_(max_hashes) {}

    // Compares a prompt with the earlier ones, and remembers it. The other arguments are hashes.
    Match add(const Prompt& prompt, uint64_t tenant, uint64_t variant, uint64_t instance);
    // What another router's index needs to remember the last prompt that was added: its tenant, variant, instance, bytes and
    // number of parts, the hash of each part, and then pairs of a key within the parts and its number.
    const std::vector<uint64_t>& get_journal() const { return journal_; }
    // Remembers the prompt of a journal. Returns its visit, or nothing if the journal is malformed.
    std::optional<Visit> replay(const std::vector<uint64_t>& journal);
    size_t size() const { return current_.table.size() + previous_.table.size(); }

private:
    struct Generation {
        uint64_t parity;  // A visit's ID is this plus twice its position.
        Table table;
        std::vector<Visit> visits;
        std::vector<uint64_t> free_ids;
    };

    const Visit* find_visit(uint64_t key) const;
    const uint64_t* find_number(uint64_t key) const;
    void set_visit(uint64_t key, const Visit& visit);
    void set_number(uint64_t key, uint64_t number);
    Visit add_visit(Visit visit);
    void prefetch(uint64_t key) const;
    size_t count_known_parts(uint64_t tenant) const;
    bool note_variant(uint64_t tenant, uint64_t variant);
    void remember(const uint64_t* hashes, uint64_t tenant, const Visit& visit, size_t num_fresh, bool has_variants);
    void remember_within_parts(const std::vector<uint64_t>& journal, const Visit& visit);
    void find_change(const Prompt& prompt, uint64_t tenant, Match& match);
    size_t add_prefixes(const Prompt& prompt, size_t index, uint64_t tenant, Match& match);
    bool add_excerpts(std::string_view text, size_t index, uint64_t tenant, size_t num_shared);

    size_t max_hashes_;
    Generation current_{0}, previous_{1};
    std::vector<uint64_t> chain_;  // The hash of each prefix of the prompt that is being added.
    std::vector<uint64_t> journal_;
};

}  // namespace kvferry::misses
