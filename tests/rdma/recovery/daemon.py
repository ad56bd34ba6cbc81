"""Runs ``memfd_daemon`` with more patience for peer reads, which in a guest time out or seem slower than recomputing.

Its small pools grow in several steps and are registered in several pieces, as large ones are.
"""

import contextlib
import runpy
from pathlib import Path

from kvferry.kvstore.daemon import replication
from kvferry.kvstore.daemon.membership import announcer
from kvferry.kvstore.daemon.replication import peer_reader
from kvferry.kvstore.daemon.tiers.costs import CostModel

if __name__ == "__main__":
    announcer.TTL_SECONDS = 60.0
    peer_reader._LOCATE_SECONDS = 2.0
    progress = getattr(replication, "progress", peer_reader)  # This also runs on earlier releases.
    progress._BASE_SECONDS = 2.0
    peer_reader.PEER_READ_SECONDS = 5.0
    CostModel.computing = lambda _: 60.0
    with contextlib.suppress(ImportError):
        from kvferry.kvstore import growth
        from kvferry.transfer.verbs import pieces

        growth._FIRST_STEP_BYTES = 256 << 10
        pieces.MAX_PIECE_BYTES = 768 << 10
        pieces.OVERLAP_BYTES = 256 << 10
    runpy.run_path(str(Path(__file__).parents[1] / "memfd_daemon.py"), {}, "__main__")
