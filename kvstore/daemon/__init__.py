"""``kvferry daemon``: the sidecar that owns an engine's KV memory, caches blocks and transfers them. Start at ``sidecar.py``."""

from kvferry.kvstore.daemon.main import run

__all__ = ["run"]
