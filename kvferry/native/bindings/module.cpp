// Python bindings for kvferry.native._core. The API is documented in _core.pyi.
#include "bindings/support.hpp"

NB_MODULE(_core, m) {
    using namespace kvferry::bindings;

    nb::set_leak_warnings(false);
    // A relative import, so that tests can also load this library in the trees of releases, where the package has another name.
    const auto name = nb::cast<std::string>(m.attr("__name__"));
    const std::string package = name.substr(0, name.rfind('.'));
    nb::module_ status = nb::module_::import_((package + ".status").c_str());
    python_types = new PythonTypes;
    for (size_t i = 0; i < python_types->statuses.size(); ++i) python_types->statuses[i] = status.attr("Status")(i);
    python_types->event = status.attr("Event");

    nb::register_exception_translator([](const std::exception_ptr& p, void*) {
        try {
            std::rethrow_exception(p);
        } catch (const std::system_error& e) {
            PyErr_SetObject(PyExc_OSError, nb::make_tuple(e.code().value(), e.what()).ptr());
        }
    });

    bind_buffers(m);
    bind_benchmarks(m);
    bind_relay(m);
    bind_sockets(m);
    bind_link(m);
    bind_endpoint(m);
    bind_blocks(m);
    bind_poller(m);
    bind_pool(m);
    bind_values(m);  // after the pool, whose Table it extends
    bind_directory(m);
    bind_prompts(m);
#if KVFERRY_VERBS
    bind_verbs(m);  // after Link, which VerbsLink extends
#endif
}
