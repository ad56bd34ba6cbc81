"""The messages of a KV audit, which travel in a router's requests to an engine's HTTP API and in its responses. Pure.

The router adds an order to a request, and the engine sketches that prompt's KV and keeps the sketch. Further, tiny requests
collect it. The served request's response is therefore unchanged.

In version 1, one reply has the whole sketch. Version 2 adds digests, and sends the bulk as *records*: JSON texts that the ranks
have encoded, of which each reply has a few. An engine answers in the order's version, or in version 1 if it knows no other.
"""

from __future__ import annotations

import hmac
import json
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from typing import Any

from kvferry.common.backports import StrEnum
from kvferry.common.protocol.page_digests import Digests, decode_integers
from kvferry.common.protocol.sketches import Part

PARAM = "kvferry_audit"
"""The key of audit messages in vLLM's ``kv_transfer_params``, and in SGLang's ``custom_params`` and ``meta_info``."""

KEY_VARIABLE = "KVFERRY_AUDIT_KEY"
VERSION = 2
HANDOFF = "hand-off"
STORE = "store"


class Action(StrEnum):
    SKETCH = "sketch"
    """Serve the request as usual, and also sketch (summarize) its prompt's KV for the audit."""
    RELOAD = "reload"
    """Serve the request and sketch its prompt's KV, but allow no hit in the engine's own prefix cache."""
    RECOMPUTE = "recompute"
    """Compute the prompt at the lowest priority and without the store, and sketch it."""
    PRIME = "prime"
    """Put the prompt into the engine's prefix cache, so that a longer one is computed in other chunks."""
    EVICT = "evict"
    """Evict the prompt from vLLM's prefix cache, without computing it."""
    COLLECT = "collect"
    """Return the next part of a finished KV sketch to the router, and then drop that part."""

    @property
    def is_sketched(self) -> bool:
        return self in (Action.SKETCH, Action.RELOAD, Action.RECOMPUTE)

    @property
    def is_background(self) -> bool:
        return self in (Action.RECOMPUTE, Action.PRIME, Action.EVICT)


@dataclass(frozen=True, slots=True)
class Order:
    """A router's instruction to an engine to audit a request. ``id`` is random, and names the resulting KV sketch."""

    action: Action
    id: str
    version: int = 1

    @property
    def wants_digests(self) -> bool:
        return self.version >= 2

    def encode(self, key: str) -> dict[str, Any]:
        """Return a JSON object that is signed with the audit key. Engines of version 1 must accept the signature."""
        return {"action": self.action.value, "id": self.id, "version": self.version, "signature": self._sign(key)}

    @staticmethod
    def decode(fields: object, key: str) -> Order | None:
        """Return None unless ``fields`` is an order that is signed with ``key``. An empty key accepts nothing."""
        match fields:
            case {"action": str(action), "id": str(id_), "signature": str(signature), **rest} if key and action in tuple(Action):
                version = rest.get("version")
                order = Order(Action(action), id_, version if type(version) is int else 1)
                return order if hmac.compare_digest(ascii(signature), ascii(order._sign(key))) else None
            case _:
                return None

    def _sign(self, key: str) -> str:
        return hmac.new(key.encode(errors="surrogatepass"), ascii((self.action.value, self.id)).encode(), "sha256").hexdigest()


def choose_key(environ: Mapping[str, str], admin_digest: bytes | None) -> str:
    """Return the audit key, which routers and engines share. It defaults to the SHA-256 of the admin key, and may be empty."""
    return environ.get(KEY_VARIABLE, "").strip() or (admin_digest or b"").hex()


@dataclass(frozen=True, slots=True)
class Engine:
    """An engine's description of its limits and hardware, for audit reports. It has no host names or addresses.

    Attributes:
        block_tokens: The fewest tokens that end on a block boundary in all layers.
        chunk_tokens: The most tokens that it computes in one step.
        max_tokens: The longest sequence that it accepts.
        port_bytes_per_second: The rate of its host's fastest active RDMA port, or 0.
        details: Versions, hardware and settings.
    """

    block_tokens: int
    chunk_tokens: int
    max_tokens: int
    vocab_size: int
    port_bytes_per_second: float = 0.0
    details: dict[str, str] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class Sketch:
    """A summary of a prompt's KV on one instance, with where that KV came from, which the router compares in an audit.

    Attributes:
        obstacle: Why there are neither ``parts`` nor ``digests``, if so.
        weights: Identifies the weights and the adapter that served the prompt.
        num_cached: Number of leading tokens that were in the engine's own cache.
        num_loaded: Number of tokens after those that came from ``source``, such as "hand-off" or "store".
        wait_seconds: Time from the request's arrival until the engine had that KV.
        output_tokens: The first output token, and later ones if ``digests`` include the KV of those before them.
        is_first_token_received: Whether the first output token came with the hand-off.
        transfer_id: An ID that both sides of a hand-off report, or "" if it is unknown.
        is_repeated: Whether some of the KV was computed twice, so that a copy may be of the other computation.
        num_draft_tokens: The number of later tokens on which the KV of a speculative draft model may depend.
        skipped: The KV that ``parts`` leave out.
    """

    engine: Engine
    obstacle: str = ""
    tokens: tuple[int, ...] = ()
    weights: str = ""
    num_cached: int = 0
    num_loaded: int = 0
    source: str = ""
    wait_seconds: float = 0.0
    parts: tuple[Part, ...] = ()
    digests: tuple[Digests, ...] = ()
    output_tokens: tuple[int, ...] = ()
    is_first_token_received: bool = False
    transfer_id: str = ""
    is_repeated: bool = False
    num_draft_tokens: int = 0
    skipped: tuple[str, ...] = ()

    def find_source(self, token: int) -> str:
        """Return where a token's KV came from. A computed token depends on the last KV that was reused."""
        if self.num_loaded and token >= self.num_cached:
            return self.source
        return "engine cache" if self.num_cached else "computation"

    def encode(self) -> dict[str, Any]:
        fields = asdict(replace(self, tokens=(), parts=(), digests=(), output_tokens=()))
        return fields | {
            "tokens": list(self.tokens),
            "parts": [part.encode() for part in self.parts],
            "digests": [each.encode() for each in self.digests],
            "output_tokens": list(self.output_tokens),
            "skipped": list(self.skipped),
        }

    @staticmethod
    def decode(fields: Mapping[str, Any]) -> Sketch:
        """Parse the output of :meth:`encode`. Raises ValueError, KeyError or TypeError if it is malformed."""
        engine = fields["engine"]
        sizes = [int(engine[name]) for name in ("block_tokens", "chunk_tokens", "max_tokens", "vocab_size")]
        details = {str(name): str(value) for name, value in dict(engine["details"]).items()}
        return Sketch(
            Engine(sizes[0], sizes[1], sizes[2], sizes[3], float(engine["port_bytes_per_second"]), details),
            str(fields["obstacle"]),
            tuple(map(int, fields["tokens"])),
            str(fields["weights"]),
            int(fields["num_cached"]),
            int(fields["num_loaded"]),
            str(fields["source"]),
            float(fields["wait_seconds"]),
            tuple(map(Part.decode, fields["parts"])),
            tuple(map(Digests.decode, fields.get("digests", ()))),
            tuple(map(int, fields.get("output_tokens", ()))),
            bool(fields.get("is_first_token_received")),
            str(fields.get("transfer_id", "")),
            bool(fields.get("is_repeated")),
            int(fields.get("num_draft_tokens", 0)),
            tuple(map(str, fields.get("skipped", ()))),
        )


def encode_record(result: Part | Digests) -> str:
    return json.dumps({"part" if isinstance(result, Part) else "digests": result.encode()}, separators=(",", ":"))


def join_replies(replies: Sequence[Mapping[str, Any]]) -> Sketch:
    """Return the sketch in an engine's replies, of any version. Raises ValueError, KeyError or TypeError."""
    sketch = Sketch.decode(replies[-1])
    tokens = list(sketch.tokens)
    parts = list(sketch.parts)
    digests = list(sketch.digests)
    for reply in replies:
        for record in map(json.loads, reply.get("records", ())):
            if "tokens" in record:
                tokens += decode_integers(record["tokens"]).tolist()
            elif "part" in record:
                parts.append(Part.decode(record["part"]))
            elif "digests" in record:
                digests.append(Digests.decode(record["digests"]))
    if sketch.obstacle:
        return replace(sketch, tokens=tuple(tokens))
    parts.sort(key=lambda part: part.rank)
    return replace(sketch, tokens=tuple(tokens), parts=tuple(parts), digests=tuple(digests))
