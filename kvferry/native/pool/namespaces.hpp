// Numbers the namespaces that have blocks, and counts the blocks of their tenants.
#pragma once

#include <deque>
#include <map>
#include <string>

#include "pool/columns.hpp"

namespace kvferry::pool {

struct Tenant {
    size_t num_blocks = 0;
    bool has_quota = false;
    Queue evictable;  // by time of release, and only with a quota
};

class Namespaces {
public:
    using Tenants = std::map<std::string, Tenant>;

    Namespaces() { open("", ""); }

    // Returns the number of a namespace, which is valid until its last block is uncharged. The empty one is always 0.
    uint32_t open(const std::string& name, const std::string& tenant) {
        auto [entry, is_new] = numbers_.try_emplace(name);
        if (!is_new) return entry->second;
        if (unused_.empty()) {
            unused_.push_back(spaces_.size());
            spaces_.emplace_back();
        }
        entry->second = unused_.back();
        unused_.pop_back();
        spaces_[entry->second] = {entry, tenants.try_emplace(tenant).first, 0};
        return entry->second;
    }

    const std::string& get_name(uint32_t space) const { return spaces_[space].entry->first; }
    Tenant& get_tenant(uint32_t space) const { return spaces_[space].tenant->second; }

    Tenant* find_tenant(const std::string& name) {
        auto found = tenants.find(name);
        return found == tenants.end() ? nullptr : &found->second;
    }

    void charge(uint32_t space) {
        ++spaces_[space].num_blocks;
        ++get_tenant(space).num_blocks;
    }

    void uncharge(uint32_t space) {
        Space& own = spaces_[space];
        Tenant& tenant = get_tenant(space);
        --own.num_blocks;
        --tenant.num_blocks;
        if (own.num_blocks || !space) return;
        numbers_.erase(own.entry);
        unused_.push_back(space);
        if (is_unused(tenant)) tenants.erase(own.tenant);
    }

    void forget_unused_tenants() {
        for (auto entry = tenants.begin(); entry != tenants.end();)
            entry = is_unused(entry->second) ? tenants.erase(entry) : std::next(entry);
    }

    Tenants tenants;

private:
    struct Space {
        std::map<std::string, uint32_t>::iterator entry;
        Tenants::iterator tenant;
        size_t num_blocks;
    };

    bool is_unused(const Tenant& tenant) const { return !tenant.num_blocks && !tenant.has_quota && &tenant != &get_tenant(0); }

    std::map<std::string, uint32_t> numbers_;
    std::deque<Space> spaces_;
    std::vector<uint32_t> unused_;
};

}  // namespace kvferry::pool
