"""The format of the object that lists a bucket's erases (deletions of a tenant's or model's data).

A sidecar learns of an erase from it even if no running peer knows about that erase. Pure (no I/O).
"""

from __future__ import annotations

import json
from dataclasses import dataclass, field

import xxhash

from kvferry.kvstore.order.floors import Scope

LEDGER_NAME = "erasures"


@dataclass(frozen=True)
class Ledger:
    """An object in the bucket that lists the bulk deletions (erases) and tracks their progress.

    Sidecars may overwrite each other's updates, so each adds back the erases that it finds missing.

    Attributes:
        floors: For each scope (one tenant's data, one model's, or everything), the timestamp of its latest erase.
        swept: For each scope, the timestamp up to which its objects have actually been deleted.
        sweeper: The sidecar that is deleting objects, if any. It keeps renewing ``stamp``.
        stamp: When the ledger was written, in nanoseconds on the clock that all sidecars share.
    """

    floors: dict[Scope, int] = field(default_factory=dict)
    swept: dict[Scope, int] = field(default_factory=dict)
    sweeper: str = ""
    stamp: int = 0

    def encode(self) -> bytes:
        floors = [[scope.tenant, scope.weights, stamp, self.swept.get(scope, 0)] for scope, stamp in self.floors.items()]
        text = json.dumps({"floors": floors, "sweeper": self.sweeper, "stamp": self.stamp}).encode()
        line = b"%s %s\n" % (xxhash.xxh3_64_hexdigest(text).encode(), text)
        return line + b"\n" + line

    @staticmethod
    def decode(data: bytes) -> Ledger:
        """Parse the bucket object that lists which tenants' and models' data has been erased.

        The object holds two checksummed copies of the list, and the first intact one is used. If both are corrupt, the result is
        empty.
        """
        for line in data.split(b"\n"):
            checksum, _, text = line.partition(b" ")
            if checksum != xxhash.xxh3_64_hexdigest(text).encode():
                continue
            fields = json.loads(text)
            ledger = Ledger(sweeper=fields["sweeper"], stamp=fields["stamp"])
            for tenant, weights, stamp, swept in fields["floors"]:
                ledger.floors[Scope(tenant, weights)] = stamp
                if swept:
                    ledger.swept[Scope(tenant, weights)] = swept
            return ledger
        return Ledger()
