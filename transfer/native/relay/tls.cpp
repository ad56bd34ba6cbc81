#include "relay/tls.hpp"

#include <dlfcn.h>

#include <type_traits>
#include <utility>

namespace kvferry::relay::tls {
namespace {

// These values and signatures are the same from OpenSSL 1.1.0 on.
constexpr int kSessionClass = 0;  // CRYPTO_EX_INDEX_SSL
constexpr int kWantRead = 2;      // SSL_ERROR_WANT_READ
constexpr int kMaxRecordBytes = 16 << 10;

struct Bio;
using Callback = void(void* parent, void*, void*, int, long, void*);

struct {
    int (*get_ex_new_index)(int, long, void*, Callback* on_new, void* on_dup, Callback* on_free);
    void* (*get_ex_data)(const Session*, int);
    int (*read)(Session*, void*, int);
    int (*write)(Session*, const void*, int);
    int (*get_error)(const Session*, int);
    void (*clear_error)();
    Bio* (*get_rbio)(const Session*);
    Bio* (*get_wbio)(const Session*);
    int (*bio_read)(Bio*, void*, int);
    int (*bio_write)(Bio*, const void*, int);
} openssl;

bool is_attached = false;
thread_local void* newest = nullptr;

void note_new(void* session, void*, void*, int, long, void*) { newest = session; }

void note_free(void* session, void*, void*, int, long, void*) {
    if (newest == session) newest = nullptr;
}

bool fail() {
    openssl.clear_error();  // The thread's error queue would make the next session look failed.
    return false;
}

}  // namespace

bool attach(const std::string& path) {
    if (is_attached) return true;
    void* library = dlopen(path.empty() ? nullptr : path.c_str(), RTLD_LAZY | RTLD_NOLOAD);
    auto load = [&](auto& function, const char* name) {
        return (function = reinterpret_cast<std::remove_reference_t<decltype(function)>>(dlsym(library, name))) != nullptr;
    };
    is_attached = library && load(openssl.get_ex_new_index, "CRYPTO_get_ex_new_index") &&
                  load(openssl.get_ex_data, "SSL_get_ex_data") && load(openssl.read, "SSL_read") &&
                  load(openssl.write, "SSL_write") && load(openssl.get_error, "SSL_get_error") &&
                  load(openssl.clear_error, "ERR_clear_error") && load(openssl.get_rbio, "SSL_get_rbio") &&
                  load(openssl.get_wbio, "SSL_get_wbio") && load(openssl.bio_read, "BIO_read") &&
                  load(openssl.bio_write, "BIO_write") &&
                  openssl.get_ex_new_index(kSessionClass, 0, nullptr, note_new, nullptr, note_free) >= 0;
    return is_attached;
}

Session* find_newest(const void* owner) {
    auto* session = static_cast<Session*>(std::exchange(newest, nullptr));
    return session && openssl.get_ex_data(session, 0) == owner ? session : nullptr;
}

bool encrypt(Session* session, std::string_view plain, std::string& output) {
    char buffer[kMaxRecordBytes];
    while (!plain.empty()) {
        int size = openssl.write(session, plain.data(), static_cast<int>(plain.size()));
        if (size <= 0) return fail();
        plain.remove_prefix(size);
    }
    for (int size = sizeof buffer; size == sizeof buffer;)
        if ((size = openssl.bio_read(openssl.get_wbio(session), buffer, sizeof buffer)) > 0) output.append(buffer, size);
    return true;
}

bool decrypt(Session* session, std::string_view records, std::string& output) {
    char buffer[kMaxRecordBytes];
    int size = static_cast<int>(records.size());
    if (openssl.bio_write(openssl.get_rbio(session), records.data(), size) != size) return fail();
    while ((size = openssl.read(session, buffer, sizeof buffer)) > 0) output.append(buffer, size);
    return openssl.get_error(session, size) == kWantRead || fail();
}

}  // namespace kvferry::relay::tls
