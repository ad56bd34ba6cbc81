// The target side of a TCP link. Each stream receives a command, transfers its payload and replies, without blocking.
#pragma once
#include "common/stream_target.hpp"

namespace kvferry {

class TcpTarget final : public StreamTarget {
public:
    using StreamTarget::StreamTarget;

    // Adds a stream. Returns false if the link has ended or has too many streams.
    bool add(Fd sock);

private:
    struct TcpStream;
    enum class Io { done, blocked, failed };

    Next serve(Stream& stream, Waiter& waiter) override;
    Next wait(TcpStream& stream, Waiter& waiter);
    Io serve_frame(TcpStream& stream);
    // Each of these completes one phase of a frame and selects the next.
    Io read_command(TcpStream& stream);
    Io read_note(TcpStream& stream);
    Io read_extents(TcpStream& stream);
    Io begin_write(TcpStream& stream);
    Io read_payload(TcpStream& stream);
    Io send_reply(TcpStream& stream);
    Io drop_damaged(TcpStream& stream, const char* what);
    void end_write(TcpStream& stream);

    CpuBalancer balancer_;  // Spreads the streams over the CPUs.
};

}  // namespace kvferry
