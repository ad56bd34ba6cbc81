// Binds the operations on block tables that every rank's part of a hand-off needs.
#include "bindings/objects.hpp"

namespace kvferry::bindings {
namespace {

// Reads the entries [first, end) of a tuple or list. Returns nothing unless they all exist and are ints below `num_blocks`.
std::optional<std::vector<uint64_t>> read_table(nb::handle table, size_t first, size_t end, uint64_t num_blocks) {
    bool is_tuple = PyTuple_CheckExact(table.ptr());
    if (!(is_tuple || PyList_CheckExact(table.ptr())) || first > end || end > nb::len(table)) return std::nullopt;
    std::vector<uint64_t> blocks(end - first);
    for (size_t i = first; i < end; ++i) {
        // Converting an exact int runs no Python code, so a list cannot change meanwhile.
        PyObject* item = is_tuple ? NB_TUPLE_GET_ITEM(table.ptr(), i) : NB_LIST_GET_ITEM(table.ptr(), i);
        int overflow;
        long block = PyLong_CheckExact(item) ? PyLong_AsLongAndOverflow(item, &overflow) : -1;
        if (block < 0 || static_cast<uint64_t>(block) >= num_blocks) return std::nullopt;
        blocks[i - first] = static_cast<uint64_t>(block);
    }
    return blocks;
}

nb::bytes to_bytes(const std::vector<uint64_t>& words) {
    return nb::bytes(reinterpret_cast<const char*>(words.data()), words.size() * sizeof(uint64_t));
}

// The runs of `length` bytes that copy one block to another pool. A link checks the results against both pools' bounds.
struct BlockRuns {
    using Side = std::tuple<uint64_t, uint64_t, std::vector<uint64_t>>;  // blocks, bytes between them, offsets in block 0

    Side source, target;
    uint64_t length;

    nb::object place(nb::handle source_table, nb::handle target_table, size_t first, size_t end) const {
        const auto& [num_source_blocks, source_stride, source_offsets] = source;
        const auto& [num_target_blocks, target_stride, target_offsets] = target;
        auto from = read_table(source_table, first, end, num_source_blocks);
        auto to = read_table(target_table, first, end, num_target_blocks);
        if (!from || !to) return nb::none();
        std::vector<uint64_t> sources, targets, lengths;
        for (size_t block = 0; block < from->size(); ++block) {
            for (size_t run = 0; run < source_offsets.size(); ++run) {
                uint64_t src = (*from)[block] * source_stride + source_offsets[run];
                uint64_t dst = (*to)[block] * target_stride + target_offsets[run];
                if (!lengths.empty() && sources.back() + lengths.back() == src && targets.back() + lengths.back() == dst) {
                    lengths.back() += length;
                    continue;
                }
                sources.push_back(src);
                targets.push_back(dst);
                lengths.push_back(length);
            }
        }
        return nb::make_tuple(to_bytes(sources), to_bytes(targets), to_bytes(lengths));
    }
};

bool open_block_window(PyEndpoint& self, uint64_t window, uint32_t epoch, uint32_t region, nb::handle table, size_t first,
                       uint64_t num_blocks, uint64_t run_bytes, uint64_t num_planes) {
    auto offsets = read_table(table, first, nb::len(table), num_blocks);
    if (!offsets) return false;
    std::optional<ReleasedGil> released;
    if (offsets->size() > kMaxExtentsWithGil) released.emplace();
    for (uint64_t& offset : *offsets) offset *= run_bytes;
    std::vector<uint64_t> lengths(offsets->size(), run_bytes);
    return self.endpoint.open_window(window, epoch, region, offsets->data(), lengths.data(), lengths.size(),
                                     num_blocks * run_bytes, num_planes) == Endpoint::OpenResult::ok;
}

}  // namespace

void bind_blocks(nb::module_& m) {
    nb::class_<BlockRuns>(m, "BlockRuns")
        .def("__init__",
             [](BlockRuns* self, BlockRuns::Side source, BlockRuns::Side target, uint64_t length) {
                 require(std::get<2>(source).size() == std::get<2>(target).size(), "both pools need an offset for each run");
                 new (self) BlockRuns{std::move(source), std::move(target), length};
             })
        .def("place", &BlockRuns::place);
    m.def("open_block_window", &open_block_window);
}

}  // namespace kvferry::bindings
