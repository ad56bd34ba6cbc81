// Chooses the byte ranges to which an RDMA target binds memory windows for one grant.
#pragma once
#include <algorithm>
#include <functional>
#include <utility>
#include <vector>

#include "common/frames.hpp"
#include "common/windows.hpp"
#include "rdma/verbs.hpp"

namespace kvferry {

using ByteRuns = std::vector<std::pair<uint64_t, uint64_t>>;  // (offset, length), sorted by offset

// The mlx5 provider refuses to bind a longer memory window.
constexpr uint64_t kMaxKeyBytes = uint64_t{1} << 31;

// Appends ranges that cover the bytes of [offset, end) that are in `pieces`, and sets `reach` to the offset up to which the
// last one could be extended. A work request has one rkey, so the ranges overlap by the length of the longest request.
inline void append_run(ByteRuns& ranges, uint64_t offset, uint64_t end, const LocalKeys& pieces, uint64_t& reach) {
    while (offset < end) {
        const RemoteRange* piece = find_range(pieces.data(), pieces.size(), offset);
        uint64_t piece_end = piece->offset + piece->length;
        offset = std::max(offset, piece->offset);
        if (offset < std::min(end, piece_end)) {
            reach = std::min(piece_end, offset + kMaxKeyBytes);
            ranges.emplace_back(offset, std::min(end, reach) - offset);
            if (end <= reach) return;
            if (reach < piece_end) {
                offset = reach - kMaxSliceBytes;
                continue;
            }
        }
        if (piece == &pieces.back()) return;
        offset = piece[1].offset;
    }
}

// Merges `runs` across all but the `num_kept` largest gaps, as far as kMaxKeyBytes and `pieces` allow. Reorders `gaps`.
inline ByteRuns merge_runs(const ByteRuns& runs, std::vector<uint64_t>& gaps, size_t num_kept, const LocalKeys& pieces) {
    uint64_t max_gap = 0, end = 0;
    ptrdiff_t num_ties = 0;  // How many gaps of exactly max_gap are kept.
    if (num_kept < gaps.size()) {
        auto first_merged = gaps.begin() + static_cast<ptrdiff_t>(num_kept);
        std::nth_element(gaps.begin(), first_merged, gaps.end(), std::greater<>());
        max_gap = *first_merged;
        num_ties = std::count(gaps.begin(), first_merged, max_gap);
    }
    ByteRuns ranges;
    uint64_t reach = 0;
    for (auto [offset, length] : runs) {
        uint64_t gap = offset - end;
        end = offset + length;
        bool is_kept = ranges.empty() || gap > max_gap || (gap == max_gap && num_ties-- > 0);
        if (!is_kept && end <= reach) ranges.back().second = end - ranges.back().first;
        else append_run(ranges, offset, end, pieces, reach);
    }
    return ranges;
}

// Covers disjoint `runs` with ranges of at most kMaxKeyBytes, including as few other bytes as `max_count` ranges allow.
// Each lies within one of `pieces`. Returns more ranges only if the runs span too much memory or too many pieces.
inline ByteRuns cover_runs(const ByteRuns& runs, size_t max_count, const LocalKeys& pieces) {
    std::vector<uint64_t> gaps;
    for (size_t i = 1; i < runs.size(); ++i) gaps.push_back(runs[i].first - runs[i - 1].first - runs[i - 1].second);
    for (size_t num_kept = max_count - 1, step = 1;; step *= 2) {
        ByteRuns ranges = merge_runs(runs, gaps, num_kept, pieces);
        if (ranges.size() <= max_count || !num_kept) return ranges;
        num_kept -= std::min(num_kept, std::max(step, ranges.size() - max_count));
    }
}

inline uint64_t sum_lengths(const ByteRuns& runs) {
    uint64_t nbytes = 0;
    for (auto& run : runs) nbytes += run.second;
    return nbytes;
}

// Returns the runs of all copies in `bytes`. Every copy has the same gaps, so only a few of them can be among the
// `max_count` largest. The others are merged before copying.
inline ByteRuns repeat_runs(ByteRuns first, const ByteSet& bytes, size_t max_count) {
    if (bytes.num_copies() > 1 && bytes.stride() <= kMaxKeyBytes)
        first = cover_runs(first, max_count / bytes.num_copies() + 2, make_host_keys(0));
    ByteRuns runs;
    for (uint64_t copy = 0; copy < bytes.num_copies(); ++copy)
        for (auto [offset, length] : first) {
            offset += copy * bytes.stride();
            if (!runs.empty() && runs.back().first + runs.back().second == offset) runs.back().second += length;
            else runs.emplace_back(offset, length);
        }
    return runs;
}

// Covers `bytes` with kMaxKeys ranges, or with up to `max_count` if that at least halves the other bytes included. Each
// range costs a bind and an invalidation, and more of them barely help a grant that is scattered over the whole pool.
inline ByteRuns plan_key_ranges(const ByteSet& bytes, size_t max_count, const LocalKeys& pieces) {
    if (pieces.empty()) return {};
    ByteRuns first = bytes.first_runs(), runs = repeat_runs(first, bytes, std::max(kMaxKeys, max_count));
    ByteRuns loose = cover_runs(runs, kMaxKeys, pieces);
    if (max_count <= kMaxKeys || runs.size() <= loose.size()) return loose;
    ByteRuns tight = cover_runs(runs, max_count, pieces);
    return 2 * sum_lengths(tight) <= sum_lengths(loose) + bytes.num_copies() * sum_lengths(first) ? tight : loose;
}

}  // namespace kvferry
