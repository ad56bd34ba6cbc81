// Binds Endpoint, which owns the regions and windows, and creates both ends of TCP and shared-memory links.
#include "bindings/objects.hpp"

namespace kvferry::bindings {
namespace {

using MemoryTuple = std::tuple<int, int, int, uint64_t, uint64_t>;

PeerMemories open_peer_memories(const std::vector<MemoryTuple>& given) {
    PeerMemories memories;
    for (auto& [kind, fd, pid, address, size] : given) {
        require(kind >= 0 && kind <= 2, "peer memory kind must be 0 (memfd), 1 (file) or 2 (process)");
        memories.push_back(std::make_unique<PeerMemory>(static_cast<PeerMemory::Source>(kind), fd, pid, address, size));
    }
    return memories;
}

void open_strided_window(PyEndpoint& self, uint64_t window, uint32_t epoch, uint32_t region, Words offsets, Words lengths,
                         uint64_t stride, uint64_t num_copies) {
    require(offsets.size() == lengths.size(), "the offset and length arrays must have the same size");
    Endpoint::OpenResult opened;
    {
        std::optional<ReleasedGil> released;
        if (lengths.size() > kMaxExtentsWithGil) released.emplace();
        opened =
            self.endpoint.open_window(window, epoch, region, offsets.data(), lengths.data(), lengths.size(), stride, num_copies);
    }
    require(opened != Endpoint::OpenResult::no_region, "the region is not registered");
    require(opened != Endpoint::OpenResult::out_of_range, "the window extends beyond its region");
    require(opened != Endpoint::OpenResult::already_open, "a window with this ID is already open");
}

nb::list take_events(PyEndpoint& self, double seconds) {
    std::vector<Event> taken;
    if (self.endpoint.poller_task()) taken = self.endpoint.collect();
    if (taken.empty()) {
        ReleasedGil released;
        taken = self.endpoint.events(seconds);
    }
    nb::list out;
    for (auto& e : taken) {
        nb::bytes tag(reinterpret_cast<const char*>(e.tag.bytes), sizeof(Tag));
        nb::bytes data(e.data.data(), e.data.size());
        out.append(python_types->event(static_cast<int>(e.kind), e.link, e.window, e.epoch, tag, e.nbytes,
                                       static_cast<int>(e.status), data));
    }
    return out;
}

nb::tuple create_ring(uint32_t sq_bytes, uint32_t cq_entries) {
    Fd ring = make_ring(sq_bytes, cq_entries), sq = make_event(), cq = make_event();
    return nb::make_tuple(ring.release(), sq.release(), cq.release());
}

}  // namespace

void bind_endpoint(nb::module_& m) {
    m.def("create_ring", &create_ring, "sq_bytes"_a = 1 << 20, "cq_entries"_a = 4096);
    nb::class_<PyEndpoint>(m, "Endpoint")
        .def(nb::init<unsigned>(), "copy_threads"_a = 0)
        .def(
            "register",
            [](PyEndpoint& self, Bytes memory, bool is_sparse) {
                uint32_t region;
                {
                    ReleasedGil released;
                    if (!is_sparse) prefault(memory.data(), memory.size());
                    region = self.endpoint.add_region(memory.data(), memory.size());
                }
                self.memories[region] = nb::cast(memory);
                return region;
            },
            "memory"_a.noconvert(), nb::kw_only(), "is_sparse"_a = false)
        .def(
            "deregister",
            [](PyEndpoint& self, uint32_t region, double seconds) {
                bool removed, found = true;
                {
                    ReleasedGil released;
                    removed = self.endpoint.remove_region(region, seconds, found);
                }
                if (!found) throw nb::value_error("the region is not registered");
                if (removed) self.memories.erase(region);
                return removed;
            },
            "region"_a, "seconds"_a)
        .def(
            "open_window",
            [](PyEndpoint& self, uint64_t window, uint32_t epoch, uint32_t region, Words offsets, Words lengths) {
                open_strided_window(self, window, epoch, region, offsets, lengths, 0, 1);
            },
            "window"_a, "epoch"_a, "region"_a, "offsets"_a, "lengths"_a)
        .def(
            "close_window",
            [](PyEndpoint& self, uint64_t window) {
                int closed;
                {
                    std::optional<ReleasedGil> released;
                    if (self.endpoint.is_window_held(window)) released.emplace();
                    closed = self.endpoint.close_window(window);
                }
                if (closed < 0) throw nb::key_error("the window is not open");
                return closed == 1;
            },
            "window"_a)
        .def(
            "serve_shm",
            [](PyEndpoint& self, int sock, int ring, int sq, int cq, const std::vector<MemoryTuple>& memories) {
                Fd owned = Fd::copy_of(sock), sq_event = Fd::copy_of(sq), cq_event = Fd::copy_of(cq);
                ReleasedGil released;
                auto mapped = open_peer_memories(memories);
                return self.endpoint.serve_shm(std::move(owned), ring, std::move(sq_event), std::move(cq_event),
                                               std::move(mapped));
            },
            "sock_fd"_a, "ring_fd"_a, "sq_event_fd"_a, "cq_event_fd"_a, "memories"_a)
        .def(
            "serve_tcp",
            [](PyEndpoint& self, uint64_t link, int sock) {
                Fd owned = Fd::copy_of(sock);
                uint64_t id;
                {
                    ReleasedGil released;
                    id = self.endpoint.serve_tcp(link, std::move(owned));
                }
                require(id != 0, "the link has ended");
                return id;
            },
            "link"_a, "sock_fd"_a)
        .def(
            "drop", [](PyEndpoint& self, uint64_t link) { self.endpoint.drop(link); }, "link"_a,
            nb::call_guard<nb::gil_scoped_release>())
        .def("events", &take_events, "seconds"_a)
        .def("wake", [](PyEndpoint& self) { self.endpoint.wake(); })
        .def(
            "connect_shm",
            [](PyEndpoint& self, int sock, int ring, int sq, int cq) {
                Fd owned = Fd::copy_of(sock), sq_event = Fd::copy_of(sq), cq_event = Fd::copy_of(cq);
                ReleasedGil released;
                return PyLink{self.endpoint.connect_shm(std::move(owned), ring, std::move(sq_event), std::move(cq_event))};
            },
            nb::keep_alive<0, 1>(), "sock_fd"_a, "ring_fd"_a, "sq_event_fd"_a, "cq_event_fd"_a)
        .def(
            "connect_tcp", [](PyEndpoint& self, uint64_t max_unacked) { return PyLink{self.endpoint.connect_tcp(max_unacked)}; },
            nb::keep_alive<0, 1>(), "max_unacked"_a = 8 << 20)
        .def_prop_ro("refused", [](PyEndpoint& self) { return self.endpoint.refused(); })
        .def("close", [](PyEndpoint& self) {
            {
                ReleasedGil released;
                self.endpoint.close();
            }
            self.memories.clear();
        });
    m.def("set_max_mapped_bytes", [](uint64_t nbytes) { return PeerMapping::max_mapped_bytes.exchange(nbytes); });
    m.def("expect_window",
          [](PyEndpoint& self, uint64_t window, bool is_expected) { self.endpoint.expect_window(window, is_expected); });
    m.def("open_strided_window", &open_strided_window);
}

}  // namespace kvferry::bindings
