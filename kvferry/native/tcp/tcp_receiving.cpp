// The receive path of a TcpLink stream: replies and read payloads.
#include <algorithm>
#include <cstring>

#include "tcp/iovecs.hpp"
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
    s.into.clear();
    s.into_at = 0;
    s.discard = 0;
    s.batch = batches_.pin(a.op, a.slice, a.nbytes);
    if (!s.batch) {
        s.discard = a.nbytes;
        return true;
    }
    const Extent* extents = job.extents();
    for (uint32_t i = 0; i < job.slice_info().count; ++i)
        s.into.push_back({s.batch->local->base + extents[i].dst, extents[i].length});
    return true;
}

TcpLink::Step TcpLink::receive_payload(Stream& s) {
    if (s.batch && s.batch->aborted) {
        for (size_t i = s.into_at; i < s.into.size(); ++i) s.discard += s.into[i].iov_len;
        batches_.unpin(s.batch, now());
        s.batch.reset();
        notify();
    }
    if (!s.batch) {
        if (!s.discard) {
            s.in_payload = false;
            return finish_reply(s, Status::cancelled) ? Step::moved : Step::malformed;
        }
        s.scratch.resize(64 << 10);
        s.into.assign(1, {s.scratch.data(), std::min<uint64_t>(s.discard, s.scratch.size())});
        s.into_at = 0;
    }
    size_t got = 0;
    while (s.from < s.to && s.into_at < s.into.size()) {
        size_t n = std::min(s.into[s.into_at].iov_len, s.to - s.from);
        memcpy(s.into[s.into_at].iov_base, s.buffer + s.from, n);
        s.from += n;
        got += n;
        advance(s.into, s.into_at, n);
    }
    if (s.into_at < s.into.size()) {
        msghdr message{};
        message.msg_iov = s.into.data() + s.into_at;
        message.msg_iovlen = std::min(kMaxIovecs, s.into.size() - s.into_at);
        ssize_t more = recvmsg(s.sock.get(), &message, MSG_DONTWAIT);
        if (more == 0) return Step::broken;
        if (more < 0) {
            if (errno != EAGAIN && errno != EINTR) return Step::broken;
            more = 0;
        }
        got += static_cast<size_t>(more);
        advance(s.into, s.into_at, static_cast<size_t>(more));
    }
    if (!s.batch) {
        s.discard -= got;
        return got || !s.discard ? Step::moved : Step::idle;
    }
    if (s.into_at < s.into.size()) return got ? Step::moved : Step::idle;
    s.in_payload = false;
    auto batch = std::move(s.batch);
    s.batch.reset();
    bool known = finish_reply(s, Status::ok);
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

uint64_t TcpLink::payload_left(const Stream& s) {
    return !s.in_payload ? 0 : s.batch ? count_wake_bytes(s.into, s.into_at) : s.discard;
}

}  // namespace kvferry
