// Binds the router's stream relay. The API is documented in router/native.pyi.
#include "relay/relay.hpp"

#include <limits>

#include "bindings/support.hpp"

namespace kvferry::bindings {
namespace {

using namespace relay;

nb::bytes to_bytes(const std::string& text) { return nb::bytes(text.data(), text.size()); }

template <typename Strings>
nb::list to_list(const Strings& strings) {
    nb::list result;
    for (const auto& each : strings) result.append(to_bytes(each));
    return result;
}

void add(Relay& self, int engine_fd, int client_fd, std::optional<std::tuple<bool, nb::bytes, size_t, size_t>> journal,
         const nb::bytes& trail_key) {
    Rules rules;
    if (journal) {
        auto& [hides_ids, no_ids, max_first, max_recent] = *journal;
        rules = {true, hides_ids, std::string(no_ids.c_str(), no_ids.size()), max_first, max_recent, {}};
    }
    rules.trail_key.assign(trail_key.c_str(), trail_key.size());
    self.add(engine_fd, client_fd, std::move(rules));
}

nb::tuple take_back(Relay& self, int engine_fd) {
    std::shared_ptr<Stream> stream = self.remove(engine_fd);
    std::unique_lock lock(stream->mutex, std::try_to_lock);
    if (!lock) {
        ReleasedGil released;
        lock.lock();
    }
    stream->is_halted = true;
    lock.unlock();
    const Record& record = stream->filter.record;
    double idle_seconds = record.num_read ? now() - stream->read_at : std::numeric_limits<double>::infinity();
    return nb::make_tuple(to_bytes(stream->filter.unread), to_bytes(stream->unsent), record.num_sent, now() - stream->sent_at,
                          nb::make_tuple(to_bytes(record.ids), to_list(record.first), to_list(record.recent)), idle_seconds);
}

}  // namespace

void bind_relay(nb::module_& m) {
    nb::class_<Relay>(m, "Relay")
        .def(nb::init<>())
        .def("add", &add, "engine_fd"_a, "client_fd"_a, "journal"_a.none(), "trail_key"_a = nb::bytes(""))
        .def("remove", &take_back, "engine_fd"_a)
        .def("take_halted", &Relay::take_halted)
        .def("fileno", &Relay::halted_fd)
        .def("close", &Relay::close, nb::call_guard<ReleasedGil>());
}

}  // namespace kvferry::bindings
