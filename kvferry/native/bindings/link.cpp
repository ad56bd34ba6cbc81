// Binds Link, the end of a connection that submits batches.
#include "bindings/objects.hpp"
#include "common/extent_buffers.hpp"

namespace {

// A zero-copy view of a one-dimensional int64 or uint64 array. It uses the buffer protocol directly, which saves about
// 0.25 us per submit() compared with nb::ndarray.
class IndexArray {
public:
    IndexArray() = default;
    IndexArray(IndexArray&& other) noexcept : view_(std::exchange(other.view_, {})) {}
    ~IndexArray() { PyBuffer_Release(&view_); }

    bool take(nanobind::handle array) noexcept {
        if (PyObject_GetBuffer(array.ptr(), &view_, PyBUF_ND | PyBUF_FORMAT) == 0)
            return view_.ndim == 1 && view_.itemsize == sizeof(uint64_t) && strchr("lLqQ", *view_.format);
        PyErr_Clear();
        return false;
    }
    size_t size() const { return static_cast<size_t>(view_.len) / sizeof(uint64_t); }
    const uint64_t* data() const { return static_cast<const uint64_t*>(view_.buf); }

private:
    Py_buffer view_{};
};

}  // namespace

template <>
struct nanobind::detail::type_caster<IndexArray> {
    NB_TYPE_CASTER(IndexArray, const_name("numpy.ndarray[dtype=int64 | uint64, shape=(*), order='C']"))
    bool from_python(handle source, uint8_t, cleanup_list*) noexcept { return value.take(source); }
};

namespace kvferry::bindings {
namespace {

// Queueing a write of this many extents takes less time than losing the GIL to another thread and getting it back.
constexpr size_t kMaxWriteExtentsWithGil = 256;
// So does merging this many. The slots of a staging pool are mostly adjacent, so few extents remain of them.
constexpr size_t kMaxMergedWithGil = 4096;

// Appends an extent, merging it into the previous one if both source and destination are contiguous.
inline void append(std::vector<Extent>& extents, Extent next) {
    if (!next.length) return;
    if (!extents.empty()) {
        Extent& last = extents.back();
        bool continues = last.src + last.length == next.src && last.dst + last.length == next.dst;
        // Overflowing lengths stay separate so that validation rejects them.
        if (continues && last.length + next.length > last.length) {
            last.length += next.length;
            return;
        }
    }
    Extent& added = extents.emplace_back();  // Copying `next` as a whole would stall on store forwarding.
    added.src = next.src, added.dst = next.dst, added.length = next.length;
}

nb::object submit(const PyLink& self, uint64_t batch, int op, int traffic, uint64_t window, uint32_t epoch, nb::bytes tag,
                  uint32_t local_region, uint32_t remote_region, const IndexArray& local_offsets,
                  const IndexArray& remote_offsets, const IndexArray& lengths, double deadline,
                  const std::optional<IndexArray>& local_steps, const std::optional<IndexArray>& remote_steps) {
    require(batch > 0, "the batch ID must be positive");
    require(op == 1, "op must be 1 (write)");
    require(traffic >= 0 && traffic < kNumClasses, "traffic must be 0 (hand-off), 1 (store) or 2 (background)");
    require(tag.size() == sizeof(Tag), "tag must be 16 bytes long");
    size_t count = lengths.size();
    require(local_offsets.size() == count && remote_offsets.size() == count,
            "the offset and length arrays must have the same size");
    size_t steps = local_steps ? local_steps->size() : 1;
    require(local_steps.has_value() == remote_steps.has_value() && (!remote_steps || remote_steps->size() == steps),
            "local_steps and remote_steps must have the same size");
    const uint64_t from_zero = 0;
    const uint64_t *local = local_offsets.data(), *remote = remote_offsets.data(), *length = lengths.data();
    const uint64_t* local_step = local_steps ? local_steps->data() : &from_zero;
    const uint64_t* remote_step = remote_steps ? remote_steps->data() : &from_zero;
    Request request{batch, traffic, window, epoch, {}, local_region, remote_region, deadline};
    memcpy(request.tag.bytes, tag.c_str(), sizeof(Tag));
    Status status;
    {
        std::optional<ReleasedGil> released;
        if (steps * count > kMaxMergedWithGil) released.emplace();
        std::vector<Extent> extents = ExtentBuffers::take(steps * count);
        for (size_t k = 0; k < steps; ++k) {
            for (size_t i = 0; i < count; ++i) append(extents, {local_step[k] + local[i], remote_step[k] + remote[i], length[i]});
            if (!k && steps > 1) request.is_disjoint = Batches::are_copies_disjoint(extents, remote_step, steps);
        }
        if (!released && extents.size() > kMaxWriteExtentsWithGil) released.emplace();
        status = self.link->submit(request, std::move(extents));
    }
    if (status == Status::malformed) throw nb::value_error("a batch with this ID is already in flight");
    return to_python(status);
}

nb::list poll_link(const PyLink& self, double seconds) {
    std::vector<Completion> taken;
    if (self.link->poller_task()) self.link->collect(taken);  // This keeps the GIL.
    else {
        ReleasedGil released;
        self.link->poll(seconds, taken);
    }
    nb::list out;
    for (auto& c : taken) out.append(nb::make_tuple(c.batch, to_python(c.status), c.nbytes, c.seconds));
    return out;
}

// Measures and adjusts a TCP link.
struct TcpControls {
    explicit TcpControls(const PyLink& owner) : link(owner.tcp()) { require(link != nullptr, "expected a TCP link"); }
    TcpLink* link;
};

}  // namespace

void bind_link(nb::module_& m) {
    nb::class_<PyLink>(m, "Link")
        .def("submit", &submit, "batch"_a, "op"_a, "traffic"_a, "window"_a, "epoch"_a, "tag"_a, "local_region"_a,
             "remote_region"_a, "local_offsets"_a, "remote_offsets"_a, "lengths"_a, "deadline"_a, "local_steps"_a = nb::none(),
             "remote_steps"_a = nb::none())
        .def("poll", &poll_link, "seconds"_a)
        .def(
            "cancel", [](const PyLink& self, uint64_t batch) { self.link->cancel(batch); }, "batch"_a,
            nb::call_guard<nb::gil_scoped_release>())
        .def(
            "note",
            [](const PyLink& self, nb::bytes data) {
                std::string text(data.c_str(), data.size());
                Status status;
                {
                    std::optional<ReleasedGil> released;
                    if (self.tcp() || !Deferred::is_deferring()) released.emplace();  // TCP may also send queued pages.
                    status = self.link->note(text);
                }
                return to_python(status);
            },
            "data"_a)
        .def(
            "add_stream",
            [](const PyLink& self, int fd) {
                require(self.tcp() != nullptr, "streams can only be added to a TCP link");
                self.tcp()->add_stream(Fd::copy_of(fd));
            },
            "sock_fd"_a)
        .def("broken_streams", [](const PyLink& self) { return self.tcp() ? self.tcp()->broken_streams() : 0; })
        .def_prop_ro("streams", [](const PyLink& self) { return self.tcp() ? self.tcp()->streams() : 0; })
        .def_prop_ro("ended", [](const PyLink& self) { return self.link->ended(); })
        .def("wake", [](const PyLink& self) { self.link->wake(); })
        .def(
            "end", [](const PyLink& self) { self.link->end(); }, nb::call_guard<nb::gil_scoped_release>())
        .def("stream_stats", [](const PyLink& self) {
            nb::list out;
            if (self.tcp())
                for (auto& s : self.tcp()->stats()) out.append(nb::make_tuple(s.nbytes, s.seconds));
            return out;
        });

    using WithoutGil = nb::call_guard<nb::gil_scoped_release>;
    nb::class_<TcpControls>(m, "TcpControls")
        .def(nb::init<const PyLink&>(), "link"_a, nb::keep_alive<1, 2>())
        .def_prop_ro("outstanding_bytes", [](TcpControls& self) { return self.link->outstanding_bytes(); })
        .def("use_streams", [](TcpControls& self, size_t count) { self.link->use_streams(count); })
        .def("set_slice_bytes", [](TcpControls& self, uint64_t nbytes) { self.link->set_slice_bytes(nbytes); })
        .def("set_max_unacked", [](TcpControls& self, uint64_t nbytes) { self.link->set_max_unacked(nbytes); })
        .def("close_parked_streams", [](TcpControls& self) { self.link->close_parked_streams(); }, WithoutGil())
        .def("measure", [](TcpControls& self) {
            TcpLink::Progress progress = self.link->measure();
            return nb::make_tuple(progress.acked_bytes, progress.busy_seconds, progress.min_rtt_seconds);
        });
}

}  // namespace kvferry::bindings
