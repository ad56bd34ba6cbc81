// Binds the doorbell, through which an engine reports written pages to its sidecar.
#include "doorbell.hpp"

#include "bindings/support.hpp"

namespace kvferry::bindings {
namespace {

nb::bytes drain(Doorbell& self, double seconds) {
    std::vector<Announcement> out(1024);
    size_t count;
    {
        ReleasedGil released;
        count = self.drain(out.data(), out.size(), seconds);
    }
    return nb::bytes(reinterpret_cast<const char*>(out.data()), count * sizeof(Announcement));
}

}  // namespace

void bind_doorbell(nb::module_& m) {
    m.def(
        "create_doorbell",
        [](uint32_t capacity) {
            auto [ring, event] = Doorbell::create(capacity);
            return nb::make_tuple(ring.release(), event.release());
        },
        "capacity"_a = Doorbell::kDefaultCapacity);
    nb::class_<Doorbell>(m, "Doorbell")
        .def(nb::init<int, int>(), "ring_fd"_a, "event_fd"_a)
        .def_prop_ro("capacity", &Doorbell::capacity)
        .def(
            "ring",
            [](Doorbell& self, uint64_t push, uint32_t first_layer, uint32_t layers, uint32_t first_token, uint32_t tokens,
               uint32_t kind) { return self.ring({push, first_layer, layers, first_token, tokens, kind, 0}); },
            "push"_a, "first_layer"_a, "layers"_a, "first_token"_a, "tokens"_a, "kind"_a)
        .def("drain", &drain, "seconds"_a)
        .def("wake", &Doorbell::wake);
}

}  // namespace kvferry::bindings
