#include "common/windows.hpp"

#include <algorithm>

#include "common/system.hpp"

namespace kvferry {

namespace {

// Granules below 256 bytes would make the bitmap too large for the pages it describes.
constexpr unsigned kMinShift = 8;
// For a few widely spaced extents, a sorted list is cheaper to build and scan than a bitmap.
constexpr uint64_t kFewGranules = 1 << 16;
constexpr uint64_t kGranulesPerExtent = 512;
// So is a list of long extents, such as whole blocks, which would each set more bits than this on average.
constexpr uint64_t kMaxBitsPerExtent = 128;
// An expected window opens within microseconds. This only keeps an owner that hangs from holding a thread for ever.
constexpr std::chrono::seconds kMaxExpectedWait{10};

}  // namespace

ByteSet::ByteSet(const uint64_t* offsets, const uint64_t* lengths, size_t count) {
    uint64_t all = 0, low = ~uint64_t{0}, high = 0, nbytes = 0;
    for (size_t i = 0; i < count; ++i) {
        if (!lengths[i]) continue;
        all |= offsets[i] | lengths[i];
        nbytes += lengths[i];
        low = std::min(low, offsets[i]);
        high = std::max(high, offsets[i] + lengths[i]);
    }
    if (!high) return;
    low_ = low, high_ = high;
    unsigned shift = static_cast<unsigned>(__builtin_ctzll(all));
    uint64_t granules = (high >> shift) - (low >> shift);
    bool is_dense = granules <= std::max(kFewGranules, kGranulesPerExtent * count);
    if (shift >= kMinShift && is_dense && nbytes >> shift <= kMaxBitsPerExtent * count) {
        shift_ = shift;
        first_granule_ = low >> shift;
        bits_.assign(granules / 64 + 1, 0);
        for (size_t i = 0; i < count; ++i) {
            uint64_t first = (offsets[i] >> shift) - first_granule_;
            for (uint64_t g = first; g < first + (lengths[i] >> shift); ++g) bits_[g / 64] |= uint64_t{1} << (g % 64);
        }
        return;
    }
    std::vector<std::pair<uint64_t, uint64_t>> sorted;
    for (size_t i = 0; i < count; ++i) {  // Staging slots are mostly adjacent, which leaves little to sort.
        if (!sorted.empty() && sorted.back().second == offsets[i]) sorted.back().second += lengths[i];
        else if (lengths[i]) sorted.emplace_back(offsets[i], offsets[i] + lengths[i]);
    }
    std::sort(sorted.begin(), sorted.end());
    for (auto& run : sorted) {
        if (!runs_.empty() && run.first <= runs_.back().second) runs_.back().second = std::max(runs_.back().second, run.second);
        else runs_.push_back(run);
    }
}

bool ByteSet::repeat(uint64_t stride, uint64_t count, uint64_t limit) {
    if (count == 1) return true;
    if (!count || !stride || stride < high_ - low_ || high_ > limit || count - 1 > (limit - high_) / stride) return false;
    stride_ = stride;
    num_copies_ = count;
    return true;
}

bool ByteSet::contains(uint64_t offset, uint64_t length) const {
    if (!length) return true;
    if (offset > UINT64_MAX - length) return false;
    if (num_copies_ == 1) return first_contains(offset, length);
    if (offset < low_) return false;
    for (uint64_t copy = (offset - low_) / stride_, within = (offset - low_) % stride_; length; ++copy, within = 0) {
        uint64_t part = std::min(length, stride_ - within);
        if (copy >= num_copies_ || !first_contains(low_ + within, part)) return false;
        length -= part;
    }
    return true;
}

bool ByteSet::first_contains(uint64_t offset, uint64_t length) const {
    if (!bits_.empty()) {
        uint64_t first = offset >> shift_, last = (offset + length - 1) >> shift_;
        return first >= first_granule_ && last - first_granule_ < bits_.size() * 64 &&
               all_bits_set(first - first_granule_, last - first_granule_);
    }
    auto after =
        std::upper_bound(runs_.begin(), runs_.end(), offset, [](uint64_t at, const auto& run) { return at < run.first; });
    return after != runs_.begin() && offset + length <= std::prev(after)->second;
}

std::vector<std::pair<uint64_t, uint64_t>> ByteSet::first_runs() const {
    std::vector<std::pair<uint64_t, uint64_t>> found;  // begin, end
    for (size_t i = 0; i < bits_.size(); ++i)
        for (uint64_t word = bits_[i]; word; word &= word - 1) {
            uint64_t granule = first_granule_ + i * 64 + static_cast<unsigned>(__builtin_ctzll(word));
            uint64_t begin = granule << shift_, end = begin + (uint64_t{1} << shift_);
            if (!found.empty() && found.back().second == begin) found.back().second = end;
            else found.emplace_back(begin, end);
        }
    if (bits_.empty()) found = runs_;
    for (auto& run : found) run.second -= run.first;
    return found;
}

bool ByteSet::all_bits_set(uint64_t first, uint64_t last) const {
    for (uint64_t g = first; g <= last;) {
        if (g % 64 == 0 && last - g >= 63) {
            if (bits_[g / 64] != ~uint64_t{0}) return false;
            g += 64;
            continue;
        }
        if (!(bits_[g / 64] >> (g % 64) & 1)) return false;
        ++g;
    }
    return true;
}

bool Windows::open(uint64_t id, uint32_t epoch, uint32_t region, ByteSet bytes) {
    auto window = std::make_shared<Window>(id, epoch, region, std::move(bytes));
    std::lock_guard lock(mutex_);
    return windows_.emplace(id, std::move(window)).second;
}

int Windows::close(uint64_t id) {
    std::shared_ptr<Window> window;
    {
        std::lock_guard lock(mutex_);
        auto found = windows_.find(id);
        if (found == windows_.end() || !found->second->open) return -1;
        window = found->second;
        window->open = false;
        ++window->num_writers;  // Keeps the holders' end_write() from emitting a quiet event.
    }
    for (auto& weak : window->holders)
        if (auto holder = weak.lock()) holder->revoke(window->id, window->epoch);
    std::lock_guard lock(mutex_);
    if (--window->num_writers) {
        window->closed_at = now();
        events_.recheck_timers();  // The timeout for stalled writes starts now.
        return 0;
    }
    windows_.erase(id);
    return 1;
}

void Windows::expect(uint64_t id, bool is_expected) {
    std::lock_guard lock(mutex_);
    if (is_expected) expected_.insert(id);
    else if (expected_.erase(id)) expected_changed_.notify_all();
}

void Windows::wait_if_expected(uint64_t id) {
    std::unique_lock lock(mutex_);
    if (expected_.count(id)) expected_changed_.wait_for(lock, kMaxExpectedWait, [&] { return !expected_.count(id); });
}

Status Windows::admit(uint64_t id, uint32_t epoch, uint32_t region, const Extent* extents, size_t count,
                      std::shared_ptr<Window>& window) {
    {
        std::lock_guard lock(mutex_);
        auto found = windows_.find(id);
        if (found == windows_.end() || !found->second->open || found->second->epoch != epoch) return Status::stale_window;
        window = found->second;
        ++window->num_writers;
    }
    bool inside = window->region == region;
    for (size_t i = 0; inside && i < count; ++i) inside = window->bytes.contains(extents[i].dst, extents[i].length);
    if (inside) return Status::ok;
    end_write(window);
    window.reset();
    return Status::outside_window;
}

void Windows::end_write(const std::shared_ptr<Window>& window) {
    std::lock_guard lock(mutex_);
    if (--window->num_writers || window->open) return;
    windows_.erase(window->id);
    Event quiet(EventKind::quiet);
    quiet.window = window->id;
    quiet.epoch = window->epoch;
    events_.push(std::move(quiet));
}

Status Windows::hold(uint64_t id, uint32_t epoch, uint32_t region, const std::shared_ptr<AccessHolder>& holder,
                     std::shared_ptr<Window>& window) {
    std::lock_guard lock(mutex_);
    auto found = windows_.find(id);
    if (found == windows_.end() || !found->second->open || found->second->epoch != epoch) return Status::stale_window;
    if (found->second->region != region) return Status::outside_window;
    window = found->second;
    ++window->num_writers;
    auto& holders = window->holders;
    holders.erase(std::remove_if(holders.begin(), holders.end(), [](auto& weak) { return weak.expired(); }), holders.end());
    holders.push_back(holder);
    return Status::ok;
}

bool Windows::has_holders(uint64_t id) {
    std::lock_guard lock(mutex_);
    auto found = windows_.find(id);
    return found != windows_.end() && !found->second->holders.empty();
}

bool Windows::is_unused(uint64_t id) {
    std::lock_guard lock(mutex_);
    auto found = windows_.find(id);
    return found != windows_.end() && found->second->open && !found->second->num_writers;
}

bool Windows::is_live(uint64_t id, uint32_t& epoch) {
    std::lock_guard lock(mutex_);
    auto found = windows_.find(id);
    if (found == windows_.end()) return false;
    epoch = found->second->epoch;
    return true;
}

}  // namespace kvferry
