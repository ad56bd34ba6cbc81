// Binds both ends of RDMA links, on queue pairs and memory regions that Python has created.
#if KVFERRY_VERBS
#include "bindings/objects.hpp"
#include "rdma/key_ranges.hpp"
#include "rdma/verbs_dry_run.hpp"
#include "rdma/verbs_noop.hpp"

namespace kvferry::bindings {
namespace {

// Returns the libibverbs struct that a pyverbs object wraps. pyverbs does not expose the pointer, but stores it among
// the object's first fields, after the Cython header and a logger, preceded only by other pointers. `matches` checks
// each candidate against attributes that are visible from Python. The objects of kvferry's own binding do expose it.
template <typename Object, typename Matches>
Object* unwrap(nb::handle python, Matches matches) {
    if (nb::hasattr(python, "pointer")) return reinterpret_cast<Object*>(nb::cast<uintptr_t>(python.attr("pointer"), false));
    constexpr size_t kFirst = 5, kLast = 7;
    auto fields = reinterpret_cast<Object* const*>(python.ptr());
    for (size_t i = kFirst; i <= kLast; ++i)
        if (fields[i] && matches(*fields[i])) return fields[i];
    throw nb::type_error("unsupported pyverbs version: cannot locate the libibverbs pointer in its objects");
}

ibv_qp* unwrap_qp(nb::handle python) {
    if (nb::isinstance<NoopPair>(python)) return nb::cast<NoopPair&>(python).qp();
    auto number = nb::cast<uint32_t>(python.attr("qp_num"));
    return unwrap<ibv_qp>(python, [&](const ibv_qp& qp) { return qp.qp_num == number; });
}

ibv_mr* unwrap_mr(nb::handle python) {
    auto local = nb::cast<uint32_t>(python.attr("lkey")), remote = nb::cast<uint32_t>(python.attr("rkey"));
    return unwrap<ibv_mr>(python, [&](const ibv_mr& region) { return region.lkey == local && region.rkey == remote; });
}

// Converts (offset, length, address, key) tuples.
std::vector<RemoteRange> read_ranges(nb::handle python) {
    using Tuples = std::vector<std::tuple<uint64_t, uint64_t, uint64_t, uint32_t>>;
    std::vector<RemoteRange> ranges;
    for (auto [offset, length, address, key] : nb::cast<Tuples>(python)) {
        require(ranges.empty() || ranges.back().offset <= offset, "the ranges must be in ascending order");
        ranges.push_back({offset, length, address, key, 0});
    }
    return ranges;
}

LocalKeys read_local_keys(nb::handle python) {
    return nb::isinstance<nb::list>(python) ? read_ranges(python) : make_host_keys(nb::cast<uint32_t>(python));
}

// Rails share the table, and may release it on threads that do not hold the GIL.
struct PyPieceTable {
    std::shared_ptr<PieceTable> table = std::make_shared<PieceTable>();
};

// Takes the (offset, length, address, lkey, rkey, ibv_mr pointer) of each piece of host memory.
void replace_pieces(PyPieceTable& self,
                    const std::vector<std::tuple<uint64_t, uint64_t, uint64_t, uint32_t, uint32_t, uintptr_t>>& rows) {
    Pieces pieces;
    for (auto [offset, length, address, lkey, rkey, mr] : rows) {
        require(pieces.keys.empty() || pieces.keys.back().offset < offset, "the pieces must be in ascending order");
        pieces.keys.push_back({offset, length, offset, lkey, 0});
        pieces.mrs.push_back({reinterpret_cast<ibv_mr*>(mr), address, rkey});
    }
    self.table->replace(std::move(pieces));
}

std::shared_ptr<PieceTable> read_piece_table(nb::handle python) {
    if (nb::isinstance<PyPieceTable>(python)) return nb::cast<PyPieceTable&>(python).table;
    return std::make_shared<PieceTable>(Pieces{read_local_keys(python), {}});
}

ServedRegion read_served_region(nb::handle python, nb::handle qp, const KeyPolicy& policy) {
    if (python.is_none()) return {};
    if (nb::isinstance<nb::list>(python)) {
        require(policy.region_keys, "device memory needs region keys");
        return {nullptr, read_ranges(python)};
    }
    if (nb::isinstance<PyPieceTable>(python)) return {read_piece_table(python), {}};
    ibv_mr* mr = nb::isinstance<NoopPair>(qp) ? nb::cast<NoopPair&>(qp).region() : unwrap_mr(python);
    HostMr whole{mr, reinterpret_cast<uint64_t>(mr->addr), mr->rkey};
    return {std::make_shared<PieceTable>(Pieces{make_host_keys(mr->lkey), {whole}}), {}};
}

// `fields` has the names of ibv_qp_attr, ibv_ah_attr and ibv_global_route.
void connect_without_gil(nb::handle qp, nb::bytes gid, nb::kwargs fields) {
    ibv_qp_attr to{};
    ibv_ah_attr& path = to.ah_attr;
    require(gid.size() == sizeof path.grh.dgid.raw, "a GID must be 16 bytes long");
    memcpy(path.grh.dgid.raw, gid.c_str(), gid.size());
    auto read = [&](const char* name, auto& field) { field = nb::cast<std::remove_reference_t<decltype(field)>>(fields[name]); };
    read("sgid_index", path.grh.sgid_index), read("hop_limit", path.grh.hop_limit), read("traffic_class", path.grh.traffic_class);
    read("port_num", path.port_num), read("dlid", path.dlid), read("sl", path.sl);
    read("dest_qp_num", to.dest_qp_num), read("rq_psn", to.rq_psn), read("sq_psn", to.sq_psn);
    read("max_dest_rd_atomic", to.max_dest_rd_atomic), read("max_rd_atomic", to.max_rd_atomic);
    read("min_rnr_timer", to.min_rnr_timer), read("rnr_retry", to.rnr_retry);
    read("timeout", to.timeout), read("retry_cnt", to.retry_cnt);
    to.path_mtu = static_cast<ibv_mtu>(nb::cast<uint8_t>(fields["path_mtu"]));
    path.is_global = 1;
    ibv_qp* raw = unwrap_qp(qp);
    ReleasedGil released;
    connect_pair(raw, to);
}

[[gnu::cold]] void bind_noop_provider(nb::module_& m) {
    nb::class_<NoopPair>(m, "NoopPair")
        .def(
            "__init__",
            [](NoopPair* self, int ring, int fifo, uint32_t send_depth, uint32_t max_sges, std::optional<Bytes> mailbox) {
                new (self) NoopPair(ring, fifo, send_depth, max_sges, mailbox ? mailbox->data() : nullptr);
            },
            nb::keep_alive<1, 6>(), "ring_fd"_a, "fifo_fd"_a, "send_depth"_a, "max_sges"_a, "mailbox"_a.noconvert().none())
        .def_prop_ro("posted_bytes", &NoopPair::posted_bytes)
        .def_static("count_windows", &NoopPair::count_windows);
}

struct PyVerbsLink : PyLink {
    VerbsLink& rails() const { return static_cast<VerbsLink&>(*link); }
};

}  // namespace

void bind_verbs(nb::module_& m) {
    nb::class_<PyPieceTable>(m, "PieceTable")
        .def(nb::init<>())
        .def("replace", &replace_pieces)
        .def("list_held_keys", [](PyPieceTable& self) { return self.table->list_held_keys(); });
    nb::class_<PyVerbsLink, PyLink>(m, "VerbsLink")
        .def(
            "add_rail",
            [](const PyVerbsLink& self, int sock, nb::handle qp, nb::list local_keys,
               std::tuple<uint64_t, uint32_t, uint32_t> mailbox) {
                PieceTables local;
                for (nb::handle keys : local_keys) local.push_back(read_piece_table(keys));
                auto [address, key, slots] = mailbox;
                require(slots > 0, "the mailbox must have at least one slot");
                return self.rails().add_rail(Fd::copy_of(sock), unwrap_qp(qp), std::move(local), {address, key, slots});
            },
            "sock_fd"_a, "pair"_a, "local_keys"_a, "mailbox"_a)
        .def("gone_rails",
             [](const PyVerbsLink& self) {
                 nb::list out;
                 for (auto& removed : self.rails().take_retired())
                     out.append(nb::make_tuple(removed.number, static_cast<int>(removed.reason)));
                 return out;
             })
        .def("carried",
             [](const PyVerbsLink& self) {
                 nb::dict out;
                 for (auto& [rail, nbytes] : self.rails().take_byte_counts()) out[nb::int_(rail)] = nbytes;
                 return out;
             })
        .def("busy_seconds",
             [](const PyVerbsLink& self) {
                 nb::dict out;
                 for (auto& [rail, seconds] : self.rails().take_busy_seconds()) out[nb::int_(rail)] = seconds;
                 return out;
             })
        .def("set_limits",
             [](const PyVerbsLink& self, uint64_t nbytes, uint32_t chain) { self.rails().set_limits(nbytes, chain); })
        .def("drain_rail", [](const PyVerbsLink& self, uint32_t rail) { self.rails().drain_rail(rail); })
        .def("fail_rail", [](const PyVerbsLink& self, uint32_t rail) { self.rails().fail_rail(rail); })
        .def("stalled_rails", [](const PyVerbsLink& self) { return self.rails().list_stalled(); })
        .def_prop_ro("rails", [](const PyVerbsLink& self) { return self.rails().rails(); });
    m.def(
        "connect_verbs", [](PyEndpoint& self) { return PyVerbsLink{{self.endpoint.connect_verbs()}}; }, nb::keep_alive<0, 1>(),
        "endpoint"_a);
    m.def(
        "register_iova",
        [](PyEndpoint& self, uint64_t iova, uint64_t size) { return self.endpoint.add_device_region(iova, size); },
        "endpoint"_a, "iova"_a, "size"_a);
    m.def(
        "serve_verbs",
        [](PyEndpoint& self, uint64_t link, int sock, nb::handle qp, nb::list regions, Bytes mailbox,
           std::tuple<bool, uint32_t, uint32_t> keys) {
            KeyPolicy policy{std::get<0>(keys), std::get<1>(keys), std::get<2>(keys)};
            std::vector<ServedRegion> found;
            for (nb::handle region : regions) found.push_back(read_served_region(region, qp, policy));
            ibv_qp* raw = unwrap_qp(qp);
            uint32_t rail = self.endpoint.serve_verbs(link, Fd::copy_of(sock), raw, std::move(found), mailbox.data(),
                                                      static_cast<uint32_t>(mailbox.size() / kSlotBytes), policy);
            require(rail != 0, "the link has ended");
            return nb::make_tuple(link, rail);
        },
        "endpoint"_a, "link"_a, "sock_fd"_a, "pair"_a, "regions"_a, "mailbox"_a.noconvert(),
        "key_policy"_a = nb::make_tuple(false, 0, 0));
    m.def(
        "plan_key_ranges",
        [](Words offsets, Words lengths, size_t max_count, uint64_t stride, uint64_t num_copies, nb::handle pieces) {
            require(offsets.size() == lengths.size(), "the offset and length arrays must have the same size");
            ByteSet bytes(offsets.data(), lengths.data(), lengths.size());
            require(bytes.repeat(stride, num_copies, INT64_MAX), "the copies must not interleave");
            return plan_key_ranges(bytes, max_count, read_piece_table(pieces)->get()->keys);
        },
        "offsets"_a, "lengths"_a, "max_count"_a, "stride"_a = 0, "num_copies"_a = 1, "pieces"_a = 0);
    m.def("connect_pair", &connect_without_gil);
    m.def(
        "try_pair",
        [](nb::handle qp, double seconds, std::tuple<uint64_t, uint32_t, uint32_t> page, std::tuple<uint64_t, uint32_t> place) {
            VerbsQueue queue(unwrap_qp(qp));
            auto [address, length, key] = page;
            ReleasedGil released;
            return static_cast<int>(queue.probe(seconds, {address, length, key}, std::get<0>(place), std::get<1>(place)));
        },
        "pair"_a, "seconds"_a, "page"_a, "place"_a);
    m.def(
        "served_rails", [](PyEndpoint& self, uint64_t link) { return self.endpoint.served_rails(link); }, "endpoint"_a, "link"_a);
    m.def("end_served_rail", [](PyEndpoint& self, uint64_t link, uint32_t rail) { self.endpoint.end_served_rail(link, rail); });
    m.def(
        "post_writes",
        [](uint64_t memory, nb::handle key, nb::handle ranges, uint32_t elements, Words local, Words remote, Words lengths,
           uintptr_t post_send) {
            require(local.size() == lengths.size() && remote.size() == lengths.size(),
                    "the offset and length arrays must have the same size");
            LocalKeys keys = read_local_keys(key);
            std::vector<RemoteRange> remotes = read_ranges(ranges);
            PostSend taken = [](ibv_qp*, ibv_send_wr*, ibv_send_wr**) { return 0; };
            if (post_send) taken = reinterpret_cast<PostSend>(post_send);
            ReleasedGil released;
            return post_writes({memory, keys, remotes, elements}, local.data(), remote.data(), lengths.data(),
                               lengths.size(), taken);
        },
        "memory"_a, "key"_a, "ranges"_a, "elements"_a, "local_offsets"_a, "remote_offsets"_a, "lengths"_a, "post_send"_a = 0);
    bind_noop_provider(m);
}

}  // namespace kvferry::bindings
#endif
