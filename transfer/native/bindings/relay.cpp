// Binds the router's stream relay. It has no fallback; the API is documented in _core.pyi.
#include "relay/relay.hpp"

#include "bindings/support.hpp"

namespace kvferry::bindings {
namespace {

using namespace relay;
using Borrowed = std::pair<int, uintptr_t>;

Connection to_connection(Borrowed each) { return {each.first, reinterpret_cast<tls::Session*>(each.second)}; }

nb::bytes to_bytes(const std::string& text) { return nb::bytes(text.data(), text.size()); }

template <typename Strings>
nb::list to_list(const Strings& strings) {
    nb::list result;
    for (const auto& each : strings) result.append(to_bytes(each));
    return result;
}

void add(Relay& self, Borrowed engine, Borrowed client, std::optional<std::tuple<bool, nb::bytes, size_t, size_t>> journal) {
    Rules rules;
    if (journal) {
        auto& [hides_ids, no_ids, max_first, max_recent] = *journal;
        rules = {true, hides_ids, std::string(no_ids.c_str(), no_ids.size()), max_first, max_recent};
    }
    self.add(to_connection(engine), to_connection(client), std::move(rules));
}

nb::tuple take_back(Relay& self, int engine_fd) {
    std::shared_ptr<Stream> stream = self.remove(engine_fd);
    std::unique_lock lock(stream->mutex, std::try_to_lock);
    if (!lock) {
        ReleasedGil released;  // OpenSSL may be calling back into Python.
        lock.lock();
    }
    stream->is_halted = true;
    lock.unlock();
    const Record& record = stream->filter.record;
    return nb::make_tuple(to_bytes(stream->filter.unread), stream->is_broken ? nb::none() : nb::object(to_bytes(stream->unsent)),
                          record.num_sent, now() - stream->sent_at,
                          nb::make_tuple(to_bytes(record.ids), to_list(record.first), to_list(record.recent)));
}

}  // namespace

void bind_relay(nb::module_& m) {
    nb::class_<Relay>(m, "Relay")
        .def(nb::init<>())
        .def("add", &add, "engine"_a, "client"_a, "journal"_a.none())
        .def("remove", &take_back, "engine_fd"_a)
        .def("take_halted", &Relay::take_halted)
        .def("fileno", &Relay::halted_fd)
        .def("close", &Relay::close, nb::call_guard<ReleasedGil>())
        .def_static("attach_openssl", &tls::attach, "path"_a)
        .def_static(
            "find_session", [](nb::handle owner) { return reinterpret_cast<uintptr_t>(tls::find_newest(owner.ptr())); }, "owner"_a);
}

}  // namespace kvferry::bindings
