"""Options of ``kvferry verify``."""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum
from pathlib import Path

from kvferry.common.options import option, some_of
from kvferry.config.admin import AdminClientOptions, router_option


class Check(Enum):
    """A kind of row in the results."""

    HANDOFF = "hand-off"
    SPEED = "speed"
    MEMORY = "memory"
    DISK = "disk"
    PEER = "peer"
    OBJECT = "object"
    LOAD = "load"
    TURN = "turn"
    MOVE = "move"
    FAILOVER = "failover"


@dataclass(frozen=True, slots=True, kw_only=True, repr=False)
class VerifyConfig(AdminClientOptions):
    """Compare the KV on every route of a running fleet with its source and a recomputation. Needs the admin key."""

    router: str = router_option("Router whose instances to check.")
    report: Path | None = option(
        None,
        "Write the results, versions and settings to this file: JSON if it ends in .json, and otherwise an HTML page. "
        "It has no prompts, keys, host names or addresses.",
        variable="VERIFY_REPORT",
        metavar="FILE",
    )
    skip: tuple[Check, ...] = option(
        (),
        "Checks to leave out: hand-off, speed, turn (a conversation's second), move, failover, load (concurrent requests with "
        "aborts), or store hits from memory, disk, peer or object.",
        some_of(*Check),
        variable="VERIFY_SKIP",
        metavar="CHECK",
    )
