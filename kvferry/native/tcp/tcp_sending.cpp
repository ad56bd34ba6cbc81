// The send path of a TcpLink stream: slices and notes.
#include "tcp/tcp_link.hpp"

namespace kvferry {

bool TcpLink::next_frame(Stream& s) {
    {
        std::lock_guard lock(notes_mutex_);
        if (!notes_.empty() && note_stream_ == &s) {
            s.note = std::move(notes_.front());
            notes_.pop_front();
            s.command = Command{};
            s.command.magic_or_size = kMagic;
            s.command.kind = Kind::note;
            s.command.nbytes = s.note.size();
            s.command = seal(s.command);
            s.frame.clear();
            s.frame.add_header(&s.command, sizeof s.command);
            s.frame.add_to_body(s.note.data(), s.note.size());
            s.frame.end_body();
            s.is_slice = false;
            return true;
        }
    }
    if (!may_take_slice(s) || !batches_.take(s.job)) return false;
    build_frame(s, s.job);
    s.is_slice = true;
    return true;
}

void TcpLink::build_frame(Stream& s, const Job& job) {
    const Batch& batch = *job.batch;
    const Slice& slice = job.slice_info();
    s.command = seal(job.command());
    const Extent* extents = job.extents();
    s.remote.resize(slice.count);
    for (uint32_t i = 0; i < slice.count; ++i) s.remote[i] = {extents[i].dst, extents[i].length};
    size_t table_bytes = slice.count * sizeof(RemoteExtent);
    s.remote_digest = compute_digest(s.remote.data(), table_bytes);
    s.frame.clear();
    s.frame.add_header(&s.command, sizeof s.command);
    s.frame.add_header(s.remote.data(), table_bytes);
    s.frame.add_header(&s.remote_digest, sizeof s.remote_digest);
    for (uint32_t i = 0; i < slice.count; ++i) s.frame.add_to_body(batch.local->base + extents[i].src, extents[i].length);
    s.frame.end_body();
}

// Sends until the socket is full or nothing is queued. The caller holds the stream's mutex.
TcpLink::Step TcpLink::send(Stream& s) {
    bool any = false;
    while (true) {
        if (!s.sending) {
            if (ended_ || !next_frame(s)) return any ? Step::moved : Step::idle;
            s.sending = true;
            s.started = false;
            if (s.unacked.empty()) s.busy_since = now();
        }
        if (s.is_slice && s.job.batch->aborted) {
            if (s.started) return Step::broken;  // The rest of the payload may have changed, so drop the stream.
            batches_.requeue(s.job, true, now());
            s.sending = false;
            s.job = {};
            continue;
        }
        if (s.frame.send(s.sock.get()) < 0) {
            if (errno == EINTR) continue;
            return errno == EAGAIN ? Step::blocked : Step::broken;
        }
        any = true;
        s.started = true;
        if (!s.frame.is_done()) continue;
        s.sending = false;
        if (!s.is_slice) continue;
        s.unacked_bytes += s.job.slice_info().nbytes;
        auto batch = s.job.batch;
        s.unacked.push_back(std::move(s.job));
        batches_.unpin(batch, now());
        s.job = {};
        if (batches_.has_completions()) notify();
    }
}

// Requeues the stream's current frame and unacknowledged slices for the other streams to retransmit.
void TcpLink::requeue_all(Stream& s) {
    double time = now();
    if (s.sending && s.is_slice) batches_.requeue(s.job, true, time);
    else if (s.sending) {
        std::lock_guard lock(notes_mutex_);
        notes_.push_front(std::move(s.note));
    }
    s.sending = false;
    s.job = {};
    for (auto it = s.unacked.rbegin(); it != s.unacked.rend(); ++it) batches_.requeue(*it, false, time);
    s.unacked.clear();
}

}  // namespace kvferry
