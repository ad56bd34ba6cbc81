// The receive path of a TcpLink stream, which handles the replies.
#include <algorithm>
#include <cstring>

#include "tcp/tcp_link.hpp"

namespace kvferry {

TcpLink::Step TcpLink::receive(Stream& s) {
    bool any = false;
    while (true) {
        if (s.to - s.from < sizeof(Reply)) {
            memmove(s.buffer, s.buffer + s.from, s.to - s.from);
            s.to -= s.from;
            s.from = 0;
            ssize_t got = recv(s.sock.get(), s.buffer + s.to, sizeof s.buffer - s.to, MSG_DONTWAIT);
            if (got == 0) return Step::broken;
            if (got < 0) {
                if (errno == EINTR) continue;
                if (errno != EAGAIN) return Step::broken;
                return any ? Step::moved : Step::idle;
            }
            s.to += static_cast<size_t>(got);
            any = true;
            continue;
        }
        memcpy(&s.reply, s.buffer + s.from, sizeof s.reply);
        s.from += sizeof s.reply;
        if (!is_sealed(s.reply)) {
            context_->refused.add(Status::damaged);
            return Step::broken;
        }
        if (!handle_reply(s)) return Step::malformed;
        any = true;
    }
}

// Returns false on a protocol violation.
bool TcpLink::handle_reply(Stream& s) {
    if (s.reply.magic != kMagic || s.reply.kind != ReplyKind::ack || !is_status(s.reply.status)) return false;
    {
        std::lock_guard lock(s.mutex);
        auto found = std::find_if(s.unacked.begin(), s.unacked.end(),
                                  [&](const Job& job) { return job.batch->op == s.reply.op && job.slice == s.reply.slice; });
        if (found == s.unacked.end()) return false;
        s.unacked_bytes -= found->slice_info().nbytes;
        s.moved += found->slice_info().nbytes;
        s.unacked.erase(found);
        if (s.unacked.empty()) s.awaits_ack = false;
        if (s.unacked.empty() && !s.sending) s.busy += now() - s.busy_since;
    }
    batches_.acknowledge(s.reply.op, s.reply.slice, static_cast<Status>(s.reply.status), now());
    if (batches_.has_completions()) notify();
    return true;
}

}  // namespace kvferry
