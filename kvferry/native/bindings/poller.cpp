// Binds the poller, through which a few Python threads serve all links and endpoints of the process.
#include "bindings/objects.hpp"

namespace kvferry::bindings {
namespace {

// Longer timeouts end on a whole second, so that idle links share their wake-ups.
constexpr double kCoarseSeconds = 2;

// The membership of a link or an endpoint in the poller. The bindings keep that object alive.
class Polled {
public:
    explicit Polled(Pollable& source) : source_(source) {
        require(!source.poller_task(), "the poller already serves this object");
        // The first step holds the task, and Python resumes it only after it has the key.
        key = source.poller_task() = reactor_.add([this](Waiter& waiter) { return source_.step(waiter, until_); });
    }
    void resume(double seconds) {
        until_ = seconds > kCoarseSeconds ? std::floor(now() + seconds) : now() + seconds;
        reactor_.resume(key);
    }
    void remove() {
        source_.poller_task() = 0;
        reactor_.remove(key);
    }

    TaskId key = 0;

private:
    Reactor& reactor_ = Reactor::get_poller();
    Pollable& source_;
    double until_ = 0;
};

nb::object call_batched(nb::handle function, nb::handle argument) {
    Deferred::Scope deferring(true);
    nb::object result = nb::steal(PyObject_CallFunctionObjArgs(function.ptr(), argument.ptr(), nullptr));
    if (Deferred::has_work()) ReleasedGil flushing;
    if (!result.is_valid()) throw nb::python_error();
    return result;
}

}  // namespace

void bind_poller(nb::module_& m) {
    m.def("call_batched", &call_batched, "function"_a, "argument"_a.none());
    nb::class_<Polled>(m, "Polled")
        .def(
            "__init__", [](Polled* self, PyLink& source) { new (self) Polled(*source.link); }, nb::keep_alive<1, 2>())
        .def(
            "__init__", [](Polled* self, PyEndpoint& source) { new (self) Polled(source.endpoint); }, nb::keep_alive<1, 2>())
        .def_ro("key", &Polled::key)
        .def("resume", &Polled::resume)
        .def("remove", &Polled::remove)
        .def_static("interrupt", [] { Reactor::get_poller().interrupt(); })
        .def_static("wait", [] {
            ReleasedGil released;
            return Reactor::get_poller().run_until_held();
        });
}

}  // namespace kvferry::bindings
