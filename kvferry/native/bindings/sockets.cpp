// Binds non-blocking socket calls that keep the GIL.
//
// Python's own release it. Another thread then takes it, and getting it back costs far more than the call.
#include <sys/socket.h>

#include <cerrno>

#include "bindings/support.hpp"

namespace kvferry::bindings {
namespace {

constexpr size_t kMaxReadBytes = 64 << 10;

size_t check(ssize_t result) {
    if (result >= 0) return static_cast<size_t>(result);
    PyErr_SetFromErrno(PyExc_OSError);
    throw nb::python_error();
}

size_t send_now(int fd, nb::bytes data, int flags) { return check(send(fd, data.c_str(), data.size(), flags | MSG_DONTWAIT)); }

nb::bytes receive_now(int fd) {
    char buffer[kMaxReadBytes];
    return nb::bytes(buffer, check(recv(fd, buffer, sizeof(buffer), MSG_DONTWAIT)));
}

}  // namespace

void bind_sockets(nb::module_& m) {
    m.def("send_now", &send_now, "fd"_a, "data"_a, "flags"_a);
    m.def("receive_now", &receive_now, "fd"_a);
}

}  // namespace kvferry::bindings
