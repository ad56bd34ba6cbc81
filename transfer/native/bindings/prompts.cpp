// The submodule `prompts`, with which the router scans bodies and hashes prompts. All but pack_tokens work without the GIL.
#include "bindings/support.hpp"
#include "prompts/hashing.hpp"
#include "prompts/json.hpp"

namespace kvferry::bindings {
namespace {

using Tokens = nb::ndarray<const uint32_t, nb::ndim<1>, nb::c_contig, nb::device::cpu>;
using json::Names;

char* as_chars(const Bytes& text) { return reinterpret_cast<char*>(text.data()); }
std::string_view as_text(const ReadableBytes& text) { return {reinterpret_cast<const char*>(text.data()), text.size()}; }

template <typename Work>
auto without_gil(Work work) {
    nb::gil_scoped_release released;
    return work();
}

template <typename Items>
nb::bytes to_bytes(const Items& items) {
    return nb::bytes(items.data(), items.size() * sizeof items[0]);
}

template <typename Items>
nb::object to_bytes(const std::optional<Items>& items) {
    return items ? nb::object(to_bytes(*items)) : nb::none();
}

size_t count_blocks(const Tokens& tokens, uint32_t block_tokens) {
    require(block_tokens > 0 && block_tokens < 1u << 30, "the block size is out of range");
    return tokens.size() / block_tokens;
}

}  // namespace

void bind_prompts(nb::module_& parent) {
    nb::module_ m = parent.def_submodule("prompts");
    m.def("normalize", [](Bytes text, size_t max_members) {
        std::vector<json::Member> members;
        without_gil([&] { return json::normalize(as_chars(text), text.size(), &members, max_members); });
        nb::list found;
        for (const auto& each : members)
            found.append(nb::make_tuple(each.name, each.start, each.end, each.num_integers, each.num_media_bytes));
        return found;
    }, "text"_a.noconvert(), "max_members"_a);
    m.def("drop_members", [](Bytes text, const std::string& name, const Names& through) {
        return without_gil([&] { return json::drop_members(as_chars(text), text.size(), name, through); });
    }, "text"_a.noconvert(), "name"_a, "through"_a);
    m.def("outline", [](ReadableBytes text, const Names& through, const Names& kept, size_t max_bytes) {
        return to_bytes(without_gil([&] { return json::outline(as_text(text), through, kept, max_bytes); }));
    });
    m.def("find_item", [](ReadableBytes text, size_t offset) {
        return without_gil([&] { return json::find_item(as_text(text), offset); });
    });
    m.def("find_bulk", [](ReadableBytes text, size_t min_bytes, const Names& entered, const Names& skipped) {
        return without_gil([&] { return json::find_bulk(as_text(text), min_bytes, entered, skipped); });
    });
    m.def("parse_tokens", [](ReadableBytes text) {
        return to_bytes(without_gil([&] { return json::parse_tokens(as_text(text)); }));
    });
    m.def("pack_tokens", [](nb::list items) -> nb::object {
        std::vector<uint32_t> tokens(items.size());
        uint32_t* next = tokens.data();
        for (nb::handle item : items)
            if (!PyLong_CheckExact(item.ptr()) || !nb::try_cast(item, *next++, false)) return nb::none();
        return to_bytes(tokens);
    });
    m.def("chain_keys", [](nb::bytes root, Tokens tokens, uint32_t block_tokens) {
        require(root.size() == hashing::kKeyBytes, "the root must be a block key");
        auto* parent = static_cast<const uint8_t*>(root.data());
        size_t num_blocks = count_blocks(tokens, block_tokens);
        auto keys = without_gil([&] { return hashing::chain_keys(parent, tokens.data(), num_blocks, block_tokens); });
        nb::list found;
        for (size_t at = 0; at < keys.size(); at += hashing::kKeyBytes) found.append(nb::bytes(&keys[at], hashing::kKeyBytes));
        return found;
    });
    m.def("chain_hashes", [](int64_t parent, Tokens tokens, uint32_t block_tokens) {
        size_t num_blocks = count_blocks(tokens, block_tokens);
        return without_gil([&] { return hashing::chain_hashes(parent, tokens.data(), num_blocks, block_tokens); });
    });
}

}  // namespace kvferry::bindings
