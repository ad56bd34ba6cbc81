// The ring of a pool's recent events, documented in kvstore/pool/journal.py.
#pragma once

#include "pool/columns.hpp"
#include "pool/keys.hpp"

namespace kvferry::pool {

// The first four are the members of Removal, in their order.
enum class Change : uint8_t { kNeeded, kExpired, kAsked, kQuota, kStoredRoot, kStoredChild };

class Journal {
public:
    struct Event {
        Key key;
        Key parent;
        Change change;
    };

    explicit Journal(size_t capacity) : capacity_(std::max<size_t>(capacity, 1)), events_(capacity_) {}

    int64_t position() const { return position_; }
    bool has(int64_t position) const { return position >= 0 && position <= position_ && position_ - position <= capacity_; }
    const Event& get(int64_t position) const { return events_[position % capacity_]; }
    void append(const Event& event) { events_[position_++ % capacity_] = event; }

private:
    int64_t capacity_;
    Column<Event> events_;
    int64_t position_ = 0;
};

}  // namespace kvferry::pool
