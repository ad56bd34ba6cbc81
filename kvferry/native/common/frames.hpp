// The wire format after the handshake. The initiator sends commands and the target sends replies, all little-endian.
//
// TCP: a WRITE is a Command, `count` RemoteExtents and `nbytes` of payload, and its reply is an ACK.
//
// Every byte on a socket is checked (see digest.hpp). A Command or Reply holds its own `check`. A table of extents, a
// payload and the body of a control message are each followed by their 64-bit digest. A damaged payload fails its batch
// with the status `damaged`. Any other damage closes the connection, whose slices are then retransmitted.
//
// Shared memory: a ring entry is a Command, whose first field holds the entry size, followed by `count` Extents.
//
// RDMA: the NICs move the payload. A WRITE ends by writing its Command into a slot of the target's mailbox, with the
// slot index as immediate data. Its flags let the target sleep through the middle of a batch.
// The handshake socket carries the control messages:
//   SCOPE command  requests the rkeys of a window (op, window, epoch, region). `count` may raise the limit of kMaxKeys.
//   SCOPE reply    carries a status and the writable RemoteRanges.
//   LANDED reply   replaces the SCOPE reply if batch `op` had fully arrived before an earlier connection failed.
//   CLOSED reply   is unsolicited and revokes the rkeys. With the status cancelled, it asks for a RELEASE.
// In these three replies, `op` holds the window and `slice` holds the epoch.
//   RELEASE command  promises that no write to the window follows the first `op` mailbox commands of the rail.
#pragma once
#include <cstddef>
#include <cstdint>

namespace kvferry {

// A batch with wire ID `op` holds slot `op % kOpSlots` until all its slices are acknowledged.
constexpr uint32_t kOpSlots = 256;
constexpr uint32_t kMagic = 0x3142564B;
// The slice size bounds head-of-line blocking on a stream. Slices are also the unit of retransmission.
constexpr uint32_t kSliceExtents = 1024;
constexpr uint64_t kSliceBytes = 1 << 20;
// A batch up to this size stays one slice, because waking a second thread at each end costs more than it saves.
constexpr uint64_t kMaxUnsplitBytes = 2 << 20;
// Limits on incoming frames. They are looser because a peer may slice its batches differently.
constexpr uint64_t kMaxSliceBytes = 16 << 20;
constexpr uint32_t kMaxNoteBytes = 64 << 10;
constexpr uint32_t kMaxSlices = 1 << 22;
// Size of one slot in an RDMA target's mailbox.
constexpr uint32_t kSlotBytes = 128;
// The rkeys per window that every initiator accepts, and the most that fit in a reply. Nearby runs can share an rkey.
constexpr size_t kMaxKeys = 256;
constexpr size_t kMaxExtendedKeys = 2048;

// The flags of an RDMA command. A batch's last slices have kEnding and are solicited events. The others have kContinued.
constexpr uint8_t kContinued = 1;
constexpr uint8_t kEnding = 2;

enum class Kind : uint8_t { write = 1, note = 3, bye = 4, pad = 5, scope = 6, release = 7 };
enum class ReplyKind : uint8_t { ack = 1, scope = 3, closed = 4, landed = 5 };

struct Tag {
    uint8_t bytes[16];
};

struct Command {
    uint32_t magic_or_size;
    Kind kind;
    uint8_t flags;
    uint16_t source;  // Shared memory only: the initiator's region ID.
    uint64_t op;
    uint32_t slice;
    uint32_t slices;
    uint64_t window;
    uint32_t epoch;
    uint32_t region;
    Tag tag;
    uint32_t count;
    uint32_t check;  // Only on a socket.
    uint64_t nbytes;
};
static_assert(sizeof(Command) == 72);

struct RemoteExtent {
    uint64_t offset;
    uint64_t length;
};

struct Extent {
    uint64_t src;
    uint64_t dst;
    uint64_t length;
};

struct Reply {
    uint32_t magic;
    ReplyKind kind;
    uint8_t status;
    uint16_t zero;
    uint64_t op;
    uint32_t slice;
    uint32_t check;
    uint64_t nbytes;
};
static_assert(sizeof(Reply) == 32);

}  // namespace kvferry
