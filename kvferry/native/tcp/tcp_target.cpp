#include "tcp/tcp_target.hpp"

#include "tcp/tcp_reader.hpp"

namespace kvferry {

namespace {

// A stream is closed if receiving a started frame, or sending a reply, takes longer than this.
constexpr double kFrameSeconds = 10;
// Each socket poll is a system call, so yield after only a few.
constexpr int kTargetPollsPerYield = 4;
// Slices up to this size do not justify migrating the thread to a free CPU.
constexpr uint64_t kSmallSliceBytes = 64 << 10;
constexpr double kClaimRetrySeconds = 1e-3;

}  // namespace

enum class Phase { command, note, extents, claim, payload, reply };

struct TcpTarget::TcpStream final : Stream {
    TcpStream(Fd sock, EventQueue& events, CpuBalancer& balancer)
        : Stream(std::move(sock), events), in(this->sock.get()), worker(balancer) {}

    Io fail(Status failure, std::string why) {
        status = failure;
        reason = std::move(why);
        return Io::failed;
    }
    Io check(TcpReader::Result result) {
        if (result == TcpReader::Result::done) return Io::done;
        if (result == TcpReader::Result::blocked) return Io::blocked;
        if (result == TcpReader::Result::broken) reason = std::string("the connection failed: ") + strerror(errno);
        else if (phase == Phase::payload) reason = "the connection failed in the middle of a frame";
        return Io::failed;
    }
    // Starts a phase that receives a body into one buffer.
    void begin_body(Phase next, void* data, size_t nbytes) {
        phase = next;
        body.clear();
        body.add(data, nbytes);
        body.end();
    }
    void begin_reply(Status result) {
        phase = Phase::reply;
        reply = seal(Reply{kMagic, ReplyKind::ack, static_cast<uint8_t>(result), 0, command.op, command.slice, 0, command.nbytes});
        out.clear();
        out.add_header(&reply, sizeof reply);
        deadline = INFINITY;
    }
    bool is_between_frames() const { return phase == Phase::command && !in.has_buffered(); }
    bool is_large() const { return command.nbytes > kSmallSliceBytes; }

    TcpReader in;
    CpuBalancer::Worker worker;
    SpinWait command_spinner{kCommandSpinSeconds}, payload_spinner{kCommandSpinSeconds};
    SpinWait* outwaited = nullptr;  // The spinner that gave up before the current wait.
    int low_watermark = 1;

    // The current frame. Between frames, `command` is the previous one.
    Phase phase = Phase::command;
    double deadline = INFINITY;  // Set when the frame first has to wait.
    Command command{};
    std::vector<RemoteExtent> remote;
    std::vector<Extent> extents;
    IncomingBody body;
    OutgoingFrame out;
    std::string note;
    Admission admission;
    bool is_duplicate = false;
    TargetLink::Finished finished{};
    Reply reply{};
};

bool TcpTarget::add(Fd sock) { return start(std::make_shared<TcpStream>(std::move(sock), link->context->events, balancer_)) != 0; }

Next TcpTarget::serve(Stream& stream, Waiter& waiter) {
    auto& s = static_cast<TcpStream&>(stream);
    if (s.outwaited) std::exchange(s.outwaited, nullptr)->record_sleep();
    s.notifier.flush_if_due();
    Io io = serve_frame(s);
    if (io == Io::blocked && !s.is_between_frames()) {
        s.deadline = std::min(s.deadline, now() + kFrameSeconds);
        if (now() > s.deadline) io = s.fail(Status::peer_lost, "timed out waiting for the rest of a frame from the initiator");
    }
    // The slices of a batch, and often small batches, arrive back to back, and a busy sender refills the socket faster
    // than a wake-up takes. Nothing follows a large batch that soon, and the threads that handle its end need the CPU.
    bool has_batch_ended = s.command.slices == 1 || link->is_done(s.command.op);
    bool expects_more = s.is_between_frames() ? !(s.is_large() && has_batch_ended) : s.phase == Phase::payload;
    if (io == Io::blocked && expects_more && waiter.may_spin()) {
        SpinWait& spinner = s.is_between_frames() ? s.command_spinner : s.payload_spinner;
        uint64_t before = s.in.num_received();
        auto progresses = [&] { return (io = serve_frame(s)) != Io::blocked || s.in.num_received() != before; };
        if (!spinner.spin(progresses, kTargetPollsPerYield)) s.outwaited = &spinner;
        else if (io == Io::blocked) return Next::again;
    }
    if (io == Io::blocked) return wait(s, waiter);
    if (io == Io::done && !link->ended()) return Next::again;
    end_write(s);
    s.worker.mark_idle();
    return Next::done;
}

Next TcpTarget::wait(TcpStream& s, Waiter& waiter) {
    s.notifier.flush();
    s.worker.mark_idle();
    waiter.wake_at(s.phase == Phase::claim ? now() + kClaimRetrySeconds : s.deadline);
    if (s.phase == Phase::claim) return Next::wait;
    set_low_watermark(s.sock.get(), s.low_watermark, s.phase == Phase::payload ? s.body.num_left() : 1);
    waiter.watch(s.sock.get(), s.phase == Phase::reply ? POLLOUT : POLLIN);
    return Next::wait;
}

// Continues the current frame until it has been served or the socket would block.
TcpTarget::Io TcpTarget::serve_frame(TcpStream& s) {
    Io io = Io::done;
    do {
        switch (s.phase) {
            case Phase::command: io = read_command(s); break;
            case Phase::note: io = read_note(s); break;
            case Phase::extents: io = read_extents(s); break;
            case Phase::claim: io = begin_write(s); break;
            case Phase::payload: io = read_payload(s); break;
            case Phase::reply: io = send_reply(s); break;
        }
    } while (io == Io::done && s.phase != Phase::command);
    if (io == Io::done) s.deadline = INFINITY;
    return io;
}

// Closes the stream as if its connection had failed, so that the initiator reconnects and sends the frame again.
TcpTarget::Io TcpTarget::drop_damaged(TcpStream& s, const char* what) {
    link->context->refused.add(Status::damaged);
    return s.fail(Status::peer_lost, std::string(what) + " was damaged in transit");
}

TcpTarget::Io TcpTarget::read_command(TcpStream& s) {
    Command& command = s.command;
    if (Io io = s.check(s.in.read_exact(&command, sizeof command)); io != Io::done) return io;
    if (!is_sealed(command)) return drop_damaged(s, "a frame header");
    uint64_t max_bytes = command.kind == Kind::note ? uint64_t{kMaxNoteBytes} : kMaxSliceBytes;
    if (command.magic_or_size != kMagic || command.count > kSliceExtents || command.nbytes > max_bytes)
        return s.fail(Status::malformed, "the initiator sent an invalid frame header");
    if (command.kind == Kind::bye) return s.fail(Status::ok, "the initiator closed the link gracefully");
    if (command.kind != Kind::note) {
        s.remote.resize(command.count);
        s.begin_body(Phase::extents, s.remote.data(), s.remote.size() * sizeof(RemoteExtent));
        return Io::done;
    }
    s.note.assign(command.nbytes, '\0');
    s.begin_body(Phase::note, s.note.data(), s.note.size());
    return Io::done;
}

TcpTarget::Io TcpTarget::read_note(TcpStream& s) {
    if (Io io = s.check(s.in.fill(s.body)); io != Io::done) return io;
    if (!s.body.is_intact()) return drop_damaged(s, "a control message");
    s.phase = Phase::command;
    if (link->note(std::exchange(s.note, {}))) return Io::done;
    return s.fail(Status::malformed, "the initiator exceeded the limit on queued control messages");
}

TcpTarget::Io TcpTarget::read_extents(TcpStream& s) {
    if (Io io = s.check(s.in.fill(s.body)); io != Io::done) return io;
    if (!s.body.is_intact()) return drop_damaged(s, "a table of extents");
    bool is_valid = s.command.kind == Kind::write;
    uint64_t total = 0;
    for (const auto& e : s.remote) {
        is_valid = is_valid && e.length <= kMaxSliceBytes;
        total += e.length;
    }
    if (!is_valid || total != s.command.nbytes)
        return s.fail(Status::malformed, "the initiator sent a frame with an invalid type or extent lengths");
    if (s.is_large()) s.worker.mark_busy();
    s.phase = Phase::claim;
    return Io::done;
}

TcpTarget::Io TcpTarget::begin_write(TcpStream& s) {
    if (!try_claim(s, s.command)) return Io::blocked;
    s.admission = {};
    auto state = link->look_up(s.command, s.admission.status);
    if (state == TargetLink::SliceState::malformed)
        return s.fail(Status::malformed, "the initiator sent a slice that is inconsistent with its batch");
    s.phase = Phase::payload;
    s.is_duplicate = state == TargetLink::SliceState::duplicate;
    if (!s.is_duplicate) {
        s.extents.resize(s.remote.size());
        for (size_t i = 0; i < s.remote.size(); ++i) s.extents[i] = {0, s.remote[i].offset, s.remote[i].length};
        s.admission = admit(*link, s.command, s.extents.data(), s.extents.size());
    }
    if (!s.admission.window) {
        s.body.skip(s.command.nbytes);
        return Io::done;
    }
    s.body.clear();
    for (const auto& e : s.remote) s.body.add(s.admission.region->base + e.offset, e.length);
    s.body.end();
    set_window(s, s.admission.window);
    return Io::done;
}

TcpTarget::Io TcpTarget::read_payload(TcpStream& s) {
    if (Io io = s.check(s.in.fill(s.body)); io != Io::done) return io;
    Status status = s.admission.status;
    if (s.admission.window && !s.body.is_intact()) {
        status = Status::damaged;
        link->context->refused.add(status);
    }
    if (!s.is_duplicate) s.finished = link->finish(s.command, status);
    if (s.finished.arrived) link->record_arrival(s.command, s.finished.nbytes);
    end_write(s);
    s.begin_reply(status);
    return Io::done;
}

void TcpTarget::end_write(TcpStream& s) {
    if (s.admission.window) link->context->windows.end_write(s.admission.window);
    s.admission = {};
    release_claim(s);
}

TcpTarget::Io TcpTarget::send_reply(TcpStream& s) {
    Io io = Io::done;
    while (io == Io::done && !s.out.is_done()) {
        if (s.out.send(s.sock.get()) >= 0) continue;
        if (errno == EAGAIN || errno == EINTR) io = Io::blocked;
        else io = s.fail(Status::peer_lost, "the connection failed in the middle of a frame");
    }
    if (std::exchange(s.finished.arrived, false)) s.notifier.arrived(s.finished.nbytes);  // The initiator came first.
    if (io != Io::done) return io;
    s.phase = Phase::command;
    return Io::done;
}

}  // namespace kvferry
