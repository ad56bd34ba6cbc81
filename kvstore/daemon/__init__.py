"""``kvferry daemon``: the sidecar that owns an engine's KV memory, caches blocks and transfers them.

A sidecar has several *pools*, each of which the directory lists as a *node*. A *worker* is an engine rank or a client that is
attached to a pool. Read ``sidecar.py`` first: it connects the subpackages.
"""

from kvferry.kvstore.daemon.main import run

__all__ = ["run"]
