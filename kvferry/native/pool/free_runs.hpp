// The best-fit allocator of empty blocks.
#pragma once

#include <cstring>
#include <map>

#include "pool/columns.hpp"

namespace kvferry::pool {

class FreeRuns {
public:
    // Empty blocks are in no other queue, so `links` can be shared.
    FreeRuns(Id capacity, Column<Links>& links) : links_(links), is_used_(capacity + 2), lengths_(capacity + 2) { is_used_[0] = true; }

    size_t size() const { return size_; }
    bool has(Id id) const { return id < end_ && !is_used_[id]; }

    // Adds the blocks up to `last`, which have never been used.
    void grow(Id last) {
        merge(end_, last + 1);
        end_ = last + 1;
    }

    void add(Ids ids) {
        for_each_run(std::move(ids), [&](Id first, Id end) {
            merge(first, end);
            memset(&is_used_[first], false, end - first);
        });
    }

    // Allocates specific blocks, which must be free.
    void remove(Ids ids) {
        for_each_run(std::move(ids), [&](Id first, Id end) { remove_range(first, end); });
    }

    // Allocates the blocks that directly follow `after`, then others in ascending order. Enough must be free.
    Ids take(size_t count, Id after) {
        Ids taken;
        auto take_from = [&](Id first) {
            Id end = first + std::min<size_t>(lengths_[first], count - taken.size());
            remove_range(first, end);
            for (Id id = first; id < end; ++id) taken.push_back(id);
        };
        if (count && after && has(after + 1)) take_from(after + 1);
        size_t num_adjacent = taken.size();
        while (taken.size() < count) {
            auto fit = starts_.lower_bound(count - taken.size());
            if (fit == starts_.end()) --fit;
            take_from(fit->second.first);
        }
        std::sort(taken.begin() + num_adjacent, taken.end());
        return taken;
    }

    void check_invariants() const {
        size_t num_listed = 0;
        for (const auto& [length, starts] : starts_) {
            for (Id first = starts.first; first; first = links_[first].next) {
                check(!has(first - 1) && !has(first + length) && !memchr(&is_used_[first], true, length), "runs must be maximal");
                num_listed += length;
            }
        }
        check(num_listed == size_, "the free block count must match the runs");
    }

private:
    template <typename Visit>
    static void for_each_run(Ids ids, Visit visit) {
        std::sort(ids.begin(), ids.end());
        size_t first = 0;
        for (size_t end = 1; end <= ids.size(); ++end) {
            if (end < ids.size() && ids[end] == ids[end - 1] + 1) continue;
            visit(ids[first], ids[end - 1] + 1);
            first = end;
        }
    }

    // Lists a new run, joined with its free neighbors.
    void merge(Id first, Id end) {
        Id before = has(first - 1) ? first - lengths_[first - 1] : first;
        Id after = has(end) ? end + lengths_[end] : end;
        drop(before, first);
        drop(end, after);
        put(before, after);
    }

    void remove_range(Id first, Id end) {
        Id before = static_cast<bool*>(memrchr(&is_used_[0], true, first)) - &is_used_[0] + 1;
        Id after = before + lengths_[before];
        drop(before, after);
        put(before, first);
        put(end, after);
        memset(&is_used_[first], true, end - first);
    }

    void put(Id first, Id end) {
        if (first == end) return;
        lengths_[first] = end - first;
        lengths_[end - 1] = end - first;
        starts_[end - first].push(links_, first);
        size_ += end - first;
    }

    void drop(Id first, Id end) {
        if (first == end) return;
        auto starts = starts_.find(end - first);
        starts->second.remove(links_, first);
        if (!starts->second.size) starts_.erase(starts);
        size_ -= end - first;
    }

    Column<Links>& links_;
    Column<bool> is_used_;            // with a sentinel at the start
    Column<uint32_t> lengths_;        // valid at both ends of each run
    std::map<size_t, Queue> starts_;  // the first blocks of the runs of each length
    size_t size_ = 0;
    Id end_ = 1;  // the first block that is not usable
};

}  // namespace kvferry::pool
