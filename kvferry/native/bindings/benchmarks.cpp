// Binds the baselines and probes that only the benchmarks use.
#include "baselines.hpp"
#include "bindings/support.hpp"

namespace kvferry::bindings {

void bind_benchmarks(nb::module_& m) {
    m.def(
        "limit_copy",
        [](Bytes dst, ReadableBytes src, Words dst_offsets, Words src_offsets, Words lengths, unsigned threads, bool streamed) {
            require(dst_offsets.size() == lengths.size() && src_offsets.size() == lengths.size(),
                    "the offset and length arrays must have the same size");
            require(contains(dst.size(), dst_offsets, lengths) && contains(src.size(), src_offsets, lengths),
                    "each extent needs an offset and a length within the buffer");
            ReleasedGil released;
            baselines::copy(dst.data(), src.data(), dst_offsets.data(), src_offsets.data(), lengths.data(), lengths.size(),
                            threads, streamed ? baselines::Store::streamed : baselines::Store::cached);
        },
        "dst"_a.noconvert(), "src"_a.noconvert(), "dst_offsets"_a, "src_offsets"_a, "lengths"_a, "threads"_a, "streamed"_a);
    m.def(
        "limit_send",
        [](int fd, ReadableBytes memory, Words offsets, Words lengths) {
            require(offsets.size() == lengths.size() && contains(memory.size(), offsets, lengths),
                    "each extent needs an offset and a length within the buffer");
            ReleasedGil released;
            baselines::send(fd, memory.data(), offsets.data(), lengths.data(), lengths.size());
        },
        "fd"_a, "memory"_a.noconvert(), "offsets"_a, "lengths"_a);
    m.def(
        "limit_receive",
        [](int fd, Bytes memory, Words offsets, Words lengths) {
            require(offsets.size() == lengths.size() && contains(memory.size(), offsets, lengths),
                    "each extent needs an offset and a length within the buffer");
            ReleasedGil released;
            baselines::receive(fd, memory.data(), offsets.data(), lengths.data(), lengths.size());
        },
        "fd"_a, "memory"_a.noconvert(), "offsets"_a, "lengths"_a);

    m.def("read_probes", [] {
        probes::enabled = true;
        return nb::make_tuple(1e-9 * static_cast<double>(probes::released_nanoseconds), probes::last_arrival.load());
    });
}

}  // namespace kvferry::bindings
