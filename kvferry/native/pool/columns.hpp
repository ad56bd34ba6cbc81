// Containers for per-block state. They are indexed by number and never move their elements, so no call pays for growth.
#pragma once

#include <sys/mman.h>

#include <algorithm>
#include <cstdint>
#include <cstdlib>
#include <new>
#include <stdexcept>
#include <system_error>
#include <thread>
#include <vector>

namespace kvferry::pool {

// A block ID plus one, so that zeroed memory links to nothing.
using Id = uint32_t;
using Ids = std::vector<Id>;
constexpr Id kNone = 0;

inline void check(bool condition, const char* message) {
    if (!condition) throw std::logic_error(message);
}

// Frees memory on a thread of its own, because returning that of millions of blocks takes tens of milliseconds.
template <typename Free>
void free_in_background(Free free) {
    try {
        std::thread(free).detach();
    } catch (const std::system_error&) {
        free();
    }
}

// A zeroed array. A large one takes memory only for the pages that are written.
template <typename T>
class Column {
public:
    explicit Column(size_t size) : bytes_(std::max<size_t>(size, 1) * sizeof(T)) {
        int flags = MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE;
        void* memory = bytes_ < kMinMappedBytes ? calloc(1, bytes_) : mmap(nullptr, bytes_, PROT_READ | PROT_WRITE, flags, -1, 0);
        if (!memory || memory == MAP_FAILED) throw std::bad_alloc();
        items_ = static_cast<T*>(memory);
    }
    Column(const Column&) = delete;
    ~Column() {
        if (bytes_ < kMinMappedBytes) free(items_);
        else if (bytes_ <= kPieceBytes) munmap(items_, bytes_);
        else free_in_background([start = reinterpret_cast<char*>(items_), bytes = bytes_] { unmap_in_pieces(start, bytes); });
    }

    T& operator[](size_t index) const { return items_[index]; }

private:
    static constexpr size_t kMinMappedBytes = 64 << 10;
    static constexpr size_t kPieceBytes = 8 << 20;

    // Other threads may wait for the address space's lock while a piece is unmapped.
    static void unmap_in_pieces(char* start, size_t bytes) {
        for (size_t offset = 0; offset < bytes; offset += kPieceBytes) munmap(start + offset, std::min(kPieceBytes, bytes - offset));
    }

    size_t bytes_;
    T* items_;
};

// A set of the IDs up to `max_id`, with a bit for each.
class IdSet {
public:
    explicit IdSet(Id max_id) : words_(max_id / 64 + 1) {}

    void insert(Id id) { words_[id / 64] |= uint64_t{1} << (id % 64); }
    void erase(Id id) { words_[id / 64] &= ~(uint64_t{1} << (id % 64)); }
    bool has(Id id) const { return words_[id / 64] >> (id % 64) & 1; }

    // Returns the first `max_ids` members from `first` to `last`.
    Ids list(size_t first, Id last, size_t max_ids) const {
        Ids ids;
        for (size_t id = first; id <= last && ids.size() < max_ids; ++id) {
            if (has(id)) ids.push_back(id);
            else if (!words_[id / 64]) id |= 63;
        }
        return ids;
    }

private:
    Column<uint64_t> words_;
};

struct Links {
    Id previous;
    Id next;
};

// A doubly linked queue. `links[id]` has the links of each member.
struct Queue {
    template <typename AllLinks>
    void push(AllLinks& links, Id id) {
        links[id] = {last, kNone};
        (last ? links[last].next : first) = id;
        last = id;
        ++size;
    }

    template <typename AllLinks>
    void remove(AllLinks& links, Id id) {
        Links own = links[id];
        (own.previous ? links[own.previous].next : first) = own.next;
        (own.next ? links[own.next].previous : last) = own.previous;
        --size;
    }

    template <typename AllLinks>
    Id pop(AllLinks& links) {
        Id id = first;
        remove(links, id);
        return id;
    }

    Id first = kNone;
    Id last = kNone;
    uint32_t size = 0;
};

struct Priority {
    bool operator<(const Priority& other) const { return value != other.value ? value < other.value : sequence < other.sequence; }

    double value;
    uint64_t sequence;
};

// A min-heap from which any member can be removed. A member is in no queue, so its `next` link holds its position.
class Heap {
public:
    Heap(const Column<Priority>& priorities, Column<Links>& links) : priorities_(priorities), links_(links) {}

    size_t size() const { return items_.size(); }
    Id top() const { return items_.front(); }

    void push(Id id) {
        items_.push_back(id);
        sift(size() - 1, id);
    }

    void remove(Id id) {
        Id last = items_.back();
        items_.pop_back();
        if (last != id) sift(links_[id].next, last);
    }

private:
    bool is_before(Id one, Id other) const { return priorities_[one] < priorities_[other]; }

    void put(size_t at, Id id) {
        items_[at] = id;
        links_[id].next = static_cast<Id>(at);
    }

    // Moves the gap `at` to where `id` belongs, and fills it.
    void sift(size_t at, Id id) {
        while (at && is_before(id, items_[(at - 1) / 2])) {
            put(at, items_[(at - 1) / 2]);
            at = (at - 1) / 2;
        }
        for (size_t child = 2 * at + 1; child < size(); child = 2 * at + 1) {
            if (child + 1 < size() && is_before(items_[child + 1], items_[child])) ++child;
            if (!is_before(items_[child], id)) break;
            put(at, items_[child]);
            at = child;
        }
        put(at, id);
    }

    const Column<Priority>& priorities_;
    Column<Links>& links_;
    Ids items_;
};

}  // namespace kvferry::pool
