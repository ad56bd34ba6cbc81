// Encrypts and decrypts on TLS sessions that Python's ssl module has established over memory BIOs.
//
// The core neither links nor loads OpenSSL. It looks up public functions in the copy that Python has already loaded, which must
// therefore be a shared library. Handshakes, certificates and settings stay with Python.
#pragma once

#include <string>
#include <string_view>

namespace kvferry::relay::tls {

struct Session;  // OpenSSL's SSL

// Finds OpenSSL among the dependencies of the loaded library at `path`, or of the program if it is empty. Returns whether it
// did. Calls must not overlap.
bool attach(const std::string& path);

// Returns the session that this thread created last, if it still exists and its application data is `owner`. Otherwise null.
Session* find_newest(const void* owner);

// Both append to `output`, and return false if the session has ended or failed. No other thread may use it meanwhile.
bool encrypt(Session* session, std::string_view plain, std::string& output);
bool decrypt(Session* session, std::string_view records, std::string& output);

}  // namespace kvferry::relay::tls
