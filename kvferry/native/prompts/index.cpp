#include "prompts/index.hpp"

#include <algorithm>

namespace kvferry::misses {
namespace {

constexpr size_t kMinEvidenceBytes = 80;  // Shorter messages, such as "Continue.", recur by chance.
constexpr size_t kMinSearchedBytes = 128, kMinStepBytes = 64;
constexpr size_t kNumSearchedParts = 3;  // The tools, the system prompt and a document.
// The next turn on the same instance renews only the first and this many last parts, until a new generation starts.
constexpr size_t kNumRenewedParts = 16;
constexpr size_t kNumExcerpts = 3, kMinExcerptBytes = 32;
constexpr uint64_t kSeveralVariants = 0;
enum JournalField : size_t { kTenant, kVariant, kInstance, kNumBytes, kNumParts, kFirstHash };

// A key's low bits give the kind of its value, so that not even a collision can make a number the ID of a visit.
uint64_t to_visit_key(uint64_t hash) { return hash | 3; }
uint64_t to_number_key(uint64_t hash) { return (hash | 3) - 1; }

}  // namespace

size_t Table::locate(uint64_t key) const {
    size_t at = get_home(key);
    while (entries_[at].key && entries_[at].key != key) at = (at + 1) & (entries_.size() - 1);
    return at;
}

const uint64_t* Table::find(uint64_t key) const {
    const Entry& entry = entries_[locate(key)];
    return entry.key ? &entry.value : nullptr;
}

std::optional<uint64_t> Table::set(uint64_t key, uint64_t value) {
    Entry& entry = entries_[locate(key)];
    if (entry.key) return std::exchange(entry.value, value);
    entry = {key, value};
    if (++size_ > entries_.size() / 5 * 4) {
        for (const Entry& each : std::exchange(entries_, std::vector<Entry>(2 * entries_.size())))
            if (each.key) entries_[locate(each.key)] = each;
    }
    return std::nullopt;
}

void Table::clear() {
    std::fill(entries_.begin(), entries_.end(), Entry{});
    size_ = 0;
}

const Visit* PromptIndex::find_visit(uint64_t key) const {
    for (const Generation* each : {&current_, &previous_})
        if (const uint64_t* id = each->table.find(to_visit_key(key))) return &each->visits[*id / 2];
    return nullptr;
}

const uint64_t* PromptIndex::find_number(uint64_t key) const {
    const uint64_t* number = current_.table.find(to_number_key(key));
    return number ? number : previous_.table.find(to_number_key(key));
}

void PromptIndex::set_visit(uint64_t key, const Visit& visit) {
    ++current_.visits[visit.id / 2].num_references;
    auto replaced = current_.table.set(to_visit_key(key), visit.id);
    if (replaced && !--current_.visits[*replaced / 2].num_references) current_.free_ids.push_back(*replaced);
}

void PromptIndex::set_number(uint64_t key, uint64_t number) { current_.table.set(to_number_key(key), number); }

Visit PromptIndex::add_visit(Visit visit) {
    if (current_.free_ids.empty()) {
        visit.id = current_.parity + 2 * current_.visits.size();
        return current_.visits.emplace_back(visit);
    }
    visit.id = current_.free_ids.back();
    current_.free_ids.pop_back();
    return current_.visits[visit.id / 2] = visit;
}

void PromptIndex::prefetch(uint64_t key) const { current_.table.prefetch(key), previous_.table.prefetch(key); }

size_t PromptIndex::count_known_parts(uint64_t tenant) const {
    size_t low = 0, high = chain_.size();
    while (low < high) {
        size_t middle = (low + high) / 2;
        find_visit(chain_[middle] ^ tenant) ? low = middle + 1 : high = middle;
    }
    return low;
}

Match PromptIndex::add(const Prompt& prompt, uint64_t tenant, uint64_t variant, uint64_t instance) {
    const std::vector<Part>& parts = prompt.parts;
    tenant = combine(prompt.seed, tenant), variant = combine(~prompt.seed, variant);
    chain_.clear();
    for (const Part& part : parts) {
        chain_.push_back(combine(chain_.empty() ? 0 : chain_.back(), part.hash));
        if (chain_.size() + kNumRenewedParts > parts.size()) prefetch(chain_.back() ^ tenant), current_.table.prefetch(part.hash ^ tenant);
    }
    prefetch(chain_.back() ^ variant);

    Match match{add_visit({0, variant, instance, parts.size(), prompt.measure(0, parts.size()), parts.back().hash})};
    journal_ = {tenant, variant, instance, match.visit.num_bytes, parts.size()};
    for (const Part& part : parts) journal_.push_back(part.hash);
    const size_t depth = match.num_parts = count_known_parts(tenant);
    match.num_bytes = prompt.measure(0, depth);
    const bool has_variants = note_variant(tenant, variant);
    size_t num_fresh = 0;
    if (depth) {
        const Visit& last = *find_visit(chain_[depth - 1] ^ tenant);
        const Visit* alike = last.variant == variant ? nullptr : find_visit(chain_[depth - 1] ^ tenant ^ variant);
        match.base = alike ? *alike : last;
        match.extends = match.base->num_parts == depth && depth > kFirstMessage;
        if (match.extends && last.id % 2 == current_.parity && last.instance == instance && !has_variants)
            num_fresh = depth - std::min(depth, kNumRenewedParts);
    }
    if (depth < parts.size() && !match.extends) find_change(prompt, tenant, match);
    for (size_t end = parts.size(); end > depth && !match.foreign_bytes; --end) {
        const uint64_t* sender = find_number(chain_[end - 1] ^ variant);
        if (sender && *sender != tenant) match.foreign_bytes = prompt.measure(0, end);
    }
    remember_within_parts(journal_, match.visit);  // Only now, so that one message cannot match another of the same prompt.
    remember(&journal_[kFirstHash], tenant, match.visit, num_fresh, has_variants);
    return match;
}

std::optional<Visit> PromptIndex::replay(const std::vector<uint64_t>& journal) {
    if (journal.size() <= kFirstHash) return std::nullopt;
    const uint64_t num_parts = journal[kNumParts];
    if (num_parts < kFirstMessage || num_parts > journal.size() - kFirstHash) return std::nullopt;
    const uint64_t* hashes = &journal[kFirstHash];
    chain_.clear();
    for (size_t index = 0; index < num_parts; ++index) chain_.push_back(combine(index ? chain_.back() : 0, hashes[index]));
    const Visit visit = add_visit({0, journal[kVariant], journal[kInstance], num_parts, journal[kNumBytes], hashes[num_parts - 1]});
    remember_within_parts(journal, visit);
    remember(hashes, journal[kTenant], visit, 0, note_variant(journal[kTenant], visit.variant));
    return visit;
}

// Returns whether the tenant has used several variants. Most use one, which then needs no keys of its own.
bool PromptIndex::note_variant(uint64_t tenant, uint64_t variant) {
    const uint64_t* usual = find_number(tenant);
    const bool has_variants = usual && *usual != variant;
    set_number(tenant, has_variants ? kSeveralVariants : variant);
    return has_variants;
}

void PromptIndex::remember_within_parts(const std::vector<uint64_t>& journal, const Visit& visit) {
    for (size_t at = kFirstHash + journal[kNumParts]; at + 1 < journal.size(); at += 2) {
        const uint64_t key = journal[at];
        key == to_visit_key(key) ? set_visit(key, visit) : set_number(key, journal[at + 1]);
    }
}

// Remembers the prefixes in `chain_` and their parts' hashes, of which the first `num_fresh` need no renewal.
void PromptIndex::remember(const uint64_t* hashes, uint64_t tenant, const Visit& visit, size_t num_fresh, bool has_variants) {
    set_number(chain_[kSystem] ^ visit.variant, tenant);
    set_number(chain_.back() ^ visit.variant, tenant);
    for (size_t index = 0; index < chain_.size(); ++index) {
        if (index >= num_fresh || index <= kFirstMessage) set_visit(chain_[index] ^ tenant, visit);
        if (index >= num_fresh) set_number(hashes[index] ^ tenant, index);
        if (has_variants) set_visit(chain_[index] ^ tenant ^ visit.variant, visit);
    }
    if (2 * current_.table.size() >= max_hashes_) {
        std::swap(current_, previous_);
        current_.table.clear(), current_.visits.clear(), current_.free_ids.clear();
    }
}

// Looks for known content from the first unknown part on, and journals the hashes within the first few long parts.
void PromptIndex::find_change(const Prompt& prompt, uint64_t tenant, Match& match) {
    const std::vector<Part>& parts = prompt.parts;
    const uint64_t depth = match.num_parts, whole_bytes = match.num_bytes;
    const uint64_t tools = depth == kSystem ? parts[kTools].size : 0;  // Many templates put them behind the system prompt.
    uint64_t known_bytes = 0, num_searched = 0;
    bool has_evidence = tools, is_first_known = false;
    for (size_t index = depth; index < parts.size(); ++index) {
        const Part& part = parts[index];
        bool is_similar = false;
        if (part.size >= kMinSearchedBytes && num_searched++ < kNumSearchedParts && !part.text.empty())
            is_similar = add_excerpts(part.text, index, tenant, add_prefixes(prompt, index, tenant, match));
        has_evidence |= is_similar;
        const uint64_t* position = find_number(part.hash ^ tenant);
        if (position && part.size >= kMinEvidenceBytes) has_evidence = true, match.is_truncated = *position > index;
        if (index == depth) {
            is_first_known = is_similar || position;
        } else if (is_similar || position) {
            known_bytes += part.size;
        }
    }
    if (match.extends || !has_evidence) return;
    // Otherwise the first part is new content before a fixed ending.
    if (is_first_known || known_bytes >= parts[depth].size) known_bytes += parts[depth].size - (match.num_bytes - whole_bytes);
    match.changed_bytes = tools + known_bytes;
    match.num_bytes -= tools;
}

// Journals a part's prefixes, each an eighth longer than the last. If it is the first unknown part, this extends the match to
// the longest one that was known, and returns its length.
size_t PromptIndex::add_prefixes(const Prompt& prompt, size_t index, uint64_t tenant, Match& match) {
    const Part& part = prompt.parts[index];
    std::vector<std::pair<uint64_t, size_t>> prefixes;
    prefixes.reserve(32);
    uint64_t hash = index ? chain_[index - 1] ^ tenant : tenant;
    for (size_t start = 0, end; (end = start + std::max(kMinStepBytes, start / 8)) <= part.text.size(); start = end) {
        prefixes.emplace_back(hash = hash_text(part.text.substr(start, end - start), hash), end);
        current_.table.prefetch(hash);
    }
    size_t length = 0;
    bool is_shared = index == match.num_parts;
    for (auto [key, end] : prefixes) {
        const Visit* visit = is_shared ? find_visit(key) : nullptr;
        if ((is_shared = visit)) match.base = *visit, length = end;
        journal_.insert(journal_.end(), {to_visit_key(key), 0});
    }
    if (!length) return 0;
    const uint64_t rest = match.base->num_bytes - match.num_bytes;
    match.extends = prompt.is_text && rest >= length && hash_text(part.text.substr(0, rest), prompt.seed) == match.base->last_hash;
    match.num_bytes += match.extends ? rest : (length * part.size + part.text.size() / 2) / part.text.size();
    return length;
}

// Journals a few long excerpts of a part, whose distance from its end survives earlier edits. Returns whether one behind the
// first `num_shared` bytes was known. In a message, those bytes and the ones from the excerpt on must make up a third, because
// many new messages have a fixed ending. Tools are also known by their size, which stays the same if only their order changes.
bool PromptIndex::add_excerpts(std::string_view text, size_t index, uint64_t tenant, size_t num_shared) {
    bool is_known = false;
    auto add_key = [&](uint64_t key, size_t start) {
        const bool is_mostly_new = index >= kFirstMessage && num_shared + text.size() - start < text.size() / 3;
        is_known |= start >= num_shared && !is_mostly_new && find_number(key);
        journal_.insert(journal_.end(), {to_number_key(key), index});
    };
    size_t length = 1;
    while (4 * length <= text.size()) length *= 2;
    for (size_t step = 0; step < kNumExcerpts && length >= kMinExcerptBytes; ++step, length /= 2) {
        size_t start = text.size() - 2 * length;
        add_key(hash_text(text.substr(start, length), tenant), start);
    }
    if (index == kTools) add_key(combine(tenant, text.size()), text.size());
    return is_known;
}

}  // namespace kvferry::misses
