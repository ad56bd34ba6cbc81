// A robust list belongs to a thread, so one parked thread owns the futexes of all rings. The kernel finds each word at
// the same offset from its list entry. A slot is therefore two pages: the entry, which no peer can write, and a second
// mapping of a ring's header.
//
// The list is mapped MAP_SHARED, because after an OOM kill private pages may be reclaimed before the kernel walks it.
// Slots are reused but never unlinked, so the list is intact at whatever moment the process dies.
#include "shm/liveness.hpp"

#include <pthread.h>
#include <sys/mman.h>
#include <sys/syscall.h>

#include <future>
#include <mutex>
#include <thread>
#include <vector>

#include "shm/ring.hpp"

namespace kvferry {

namespace {

const size_t kPageBytes = static_cast<size_t>(sysconf(_SC_PAGESIZE));
constexpr int kAnonymous = MAP_SHARED | MAP_ANONYMOUS;

uint8_t* map(void* address, size_t nbytes, int flags, int fd) {
    void* mapped = mmap(address, nbytes, PROT_READ | PROT_WRITE, flags, fd, 0);
    return mapped == MAP_FAILED ? nullptr : static_cast<uint8_t*>(mapped);
}

std::atomic<uint32_t>& get_word(uint8_t* slot) { return reinterpret_cast<RingHeader*>(slot + kPageBytes)->target_liveness; }

struct Owner {
    // Starts the thread, unless it is running. Returns false if it cannot, or if the kernel has no robust futexes.
    bool start() try {
        if (head) return tid;
        auto* list = reinterpret_cast<robust_list_head*>(map(nullptr, sizeof *head, kAnonymous, -1));
        if (!list) return false;
        list->list.next = &list->list;
        list->futex_offset = static_cast<long>(kPageBytes + offsetof(RingHeader, target_liveness));
        std::promise<uint32_t> registered;
        auto result = registered.get_future();
        std::thread([list, registered = std::move(registered)]() mutable {
            pthread_setname_np(pthread_self(), "kvferry-alive");
            bool is_registered = syscall(SYS_set_robust_list, list, sizeof *list) == 0;
            registered.set_value(is_registered ? static_cast<uint32_t>(syscall(SYS_gettid)) : 0);
            while (is_registered) pause();
        }).detach();
        head = list;
        tid = result.get();
        return tid;
    } catch (const std::system_error&) {  // The thread limit is reached.
        return false;
    }

    bool add_slot() {
        uint8_t* slot = num_slots < ROBUST_LIST_LIMIT ? map(nullptr, 2 * kPageBytes, kAnonymous, -1) : nullptr;
        if (!slot) return false;
        auto* entry = reinterpret_cast<robust_list*>(slot);
        entry->next = head->list.next;
        __atomic_store_n(&head->list.next, entry, __ATOMIC_RELEASE);
        free_slots.push_back(slot);
        ++num_slots;
        return true;
    }

    std::mutex mutex;
    robust_list_head* head = nullptr;
    uint32_t tid = 0;
    size_t num_slots = 0;
    std::vector<uint8_t*> free_slots;
};

// It is never destroyed. A forked child needs a thread and a list of its own.
Owner* owner = new Owner;
[[maybe_unused]] const int fork_handler = pthread_atfork(nullptr, nullptr, [] { owner = new Owner; });

}  // namespace

LivenessFutex::LivenessFutex(int ring) {
    std::lock_guard lock(owner->mutex);
    if (!owner->start() || (owner->free_slots.empty() && !owner->add_slot())) return;
    if (!map(owner->free_slots.back() + kPageBytes, kPageBytes, MAP_SHARED | MAP_FIXED, ring)) return;
    slot_ = owner->free_slots.back();
    owner->free_slots.pop_back();
    get_word(slot_).store(owner->tid, std::memory_order_seq_cst);
}

LivenessFutex::~LivenessFutex() {
    if (!slot_) return;
    std::lock_guard lock(owner->mutex);
    get_word(slot_).store(FUTEX_OWNER_DIED, std::memory_order_seq_cst);
    map(slot_ + kPageBytes, kPageBytes, kAnonymous | MAP_FIXED, -1);  // Releases the ring's memory.
    owner->free_slots.push_back(slot_);
}

}  // namespace kvferry
