// The measurements and controls with which transfer/transports/tuned_link.py fits a TcpLink to its network.
#include <linux/tcp.h>
#include <netinet/in.h>

#include <algorithm>

#include "tcp/tcp_link.hpp"

namespace kvferry {

TcpLink::Progress TcpLink::measure() {
    std::lock_guard lock(streams_mutex_);
    uint32_t min_rtt = UINT32_MAX;  // Also the kernel's value until it has a sample.
    for (auto& stream : streams_) {
        tcp_info info{};
        socklen_t size = sizeof info;
        if (getsockopt(stream->sock.get(), IPPROTO_TCP, TCP_INFO, &info, &size)) continue;
        // Without selective ACKs, the count would stand still after a loss and then jump.
        uint64_t sacked_bytes = uint64_t{info.tcpi_sacked} * info.tcpi_snd_mss;
        uint64_t acked_bytes = std::max<uint64_t>(stream->acked_bytes, info.tcpi_bytes_acked + sacked_bytes);
        if (!stream->parked) acked_bytes_ += acked_bytes - stream->acked_bytes;
        stream->acked_bytes = acked_bytes;
        min_rtt = std::min(min_rtt, info.tcpi_min_rtt);
    }
    return {acked_bytes_, batches_.busy_seconds(now()), min_rtt == UINT32_MAX ? 0 : min_rtt * 1e-6};
}

void TcpLink::use_streams(size_t count) {
    if (!count) throw std::invalid_argument("a link must use at least one stream");
    {
        std::lock_guard lock(streams_mutex_);
        if (std::exchange(max_used_streams_, count) == count) return;
        park_surplus();
    }
    activate_all();  // A stream that is now parked may have been woken for a queued slice.
}

// The caller holds `streams_mutex_`.
void TcpLink::park_surplus() {
    size_t num_seen = 0;
    for (auto& stream : streams_)
        if (!stream->retired) stream->parked = ++num_seen > max_used_streams_;
    if (max_used_streams_ != SIZE_MAX) num_shares_ = std::clamp<size_t>(num_seen, 1, max_used_streams_);
}

// A stream takes only its share of the backlog, or the first to wake would put all of a short one into its own socket. The
// caller holds its mutex.
bool TcpLink::may_take_slice(const Stream& stream) const {
    if (stream.parked || stream.unacked_bytes >= max_unacked_) return false;
    size_t num_shares = num_shares_;
    return num_shares == 1 || stream.unacked_bytes * num_shares < batches_.unacked_bytes();
}

// A link that needs many streams gives each of them a part of even a small batch.
uint64_t TcpLink::choose_slice_bytes(const std::vector<Extent>& extents) const {
    constexpr uint64_t kMinShareBytes = 64 << 10;
    size_t num_shares = num_shares_;
    if (num_shares <= 2) return slice_bytes_;
    uint64_t nbytes = 0;
    for (const Extent& extent : extents) nbytes += extent.length;
    return std::min(slice_bytes_.load(), std::max(kMinShareBytes, nbytes / num_shares));
}

// The target takes this for a failed connection, and keeps the link. A BYE would end it.
void TcpLink::close_parked_streams() {
    std::lock_guard lock(streams_mutex_);
    for (auto& stream : streams_) {
        if (!stream->parked) continue;
        std::lock_guard own(stream->mutex);
        if (stream->broken || stream->sending || !stream->unacked.empty()) continue;
        stream->retired = true;
        stream->broken = true;
        wake_task(*stream);
    }
}

void TcpLink::set_slice_bytes(uint64_t nbytes) {
    if (!nbytes || nbytes > kSliceBytes) throw std::invalid_argument("a slice must have from 1 byte to 1 MiB");
    std::lock_guard lock(streams_mutex_);
    slice_bytes_ = nbytes;
    int max_unsent = static_cast<int>(2 * nbytes);  // The kernel wakes the stream when half of this is left.
    if (std::exchange(max_unsent_bytes_, max_unsent) == max_unsent) return;
    for (auto& stream : streams_) limit_unsent(*stream);
}

// Unlike a small send buffer, this leaves TCP free to keep a long path full. The caller holds `streams_mutex_`.
void TcpLink::limit_unsent(const Stream& stream) const {
    if (!max_unsent_bytes_) return;
    setsockopt(stream.sock.get(), IPPROTO_TCP, TCP_NOTSENT_LOWAT, &max_unsent_bytes_, sizeof max_unsent_bytes_);
}

}  // namespace kvferry
