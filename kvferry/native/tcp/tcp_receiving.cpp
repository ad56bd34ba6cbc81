// The receive path of a TcpLink stream: replies and read payloads.
#include <algorithm>
#include <cstring>

#include "tcp/tcp_link.hpp"

namespace kvferry {

TcpLink::Step TcpLink::receive(Stream& s) {
    bool any = false;
    while (true) {
        if (s.in_payload) {
            Step step = receive_payload(s);
            if (step != Step::moved) return step == Step::idle && any ? Step::moved : step;
            any = true;
            continue;
        }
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
        if (!begin_reply(s)) return Step::malformed;
        any = true;
    }
}

// Handles a reply header and prepares to receive its payload, if any. Returns false on a protocol violation.
bool TcpLink::begin_reply(Stream& s) {
    const Reply& a = s.reply;
    if (a.magic != kMagic || !is_status(a.status)) return false;
    Job job;
    {
        std::lock_guard lock(s.mutex);
        auto found = std::find_if(s.unacked.begin(), s.unacked.end(),
                                  [&](const Job& job) { return job.batch->op == a.op && job.slice == a.slice; });
        if (found == s.unacked.end()) return false;
        job = *found;
    }
    bool read = job.batch->request.read;
    Status status = static_cast<Status>(a.status);
    if (a.kind != (read ? ReplyKind::data : ReplyKind::ack)) return false;
    if (!read || status != Status::ok) return (!read || a.nbytes == 0) && finish_reply(s, status);
    if (a.nbytes != job.slice_info().nbytes) return false;
    s.in_payload = true;
    s.batch = batches_.pin(a.op, a.slice, a.nbytes);
    if (!s.batch) {
        s.payload.skip(a.nbytes);
        return true;
    }
    const Extent* extents = job.extents();
    s.payload.clear();
    for (uint32_t i = 0; i < job.slice_info().count; ++i) s.payload.add(s.batch->local->base + extents[i].dst, extents[i].length);
    s.payload.end();
    return true;
}

TcpLink::Step TcpLink::receive_payload(Stream& s) {
    if (s.batch && s.batch->aborted) {
        s.payload.divert();
        batches_.unpin(s.batch, now());
        s.batch.reset();
        notify();
    }
    uint64_t num_left = s.payload.num_left();
    s.from += s.payload.take(s.buffer + s.from, s.to - s.from);
    if (s.payload.num_left()) {
        ssize_t got = s.payload.receive(s.sock.get());
        if (got == 0 || (got < 0 && errno != EAGAIN && errno != EINTR)) return Step::broken;
    }
    if (s.payload.num_left()) return s.payload.num_left() < num_left ? Step::moved : Step::idle;
    s.in_payload = false;
    if (!s.batch) return finish_reply(s, Status::cancelled) ? Step::moved : Step::malformed;
    Status status = s.payload.is_intact() ? Status::ok : Status::damaged;
    if (status != Status::ok) context_->refused.add(status);
    auto batch = std::move(s.batch);
    s.batch.reset();
    bool known = finish_reply(s, status);
    batches_.unpin(batch, now());
    if (batches_.has_completions()) notify();
    return known ? Step::moved : Step::malformed;
}

bool TcpLink::finish_reply(Stream& s, Status status) {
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
    batches_.acknowledge(s.reply.op, s.reply.slice, status, now());
    if (batches_.has_completions()) notify();
    return true;
}

uint64_t TcpLink::payload_left(const Stream& s) { return s.in_payload ? s.payload.num_left() : 0; }

}  // namespace kvferry
