"""The cluster directory, which lists the live nodes and the blocks that each one stores.

A *placement* says that one node stores one block, and an *inventory* is all the keys that a node has reported. A *sparse*
inventory has only the keys that ``anchors`` chooses. Read ``embedded.py`` first: it has the interface and its in-process
implementation, over the index in ``placements``. ``inventory`` builds a node's reports, from the keys that ``sparse_contents`` or
``contents`` collects. The ``redis_*`` modules and ``node_json`` are the parts of ``kvstore.redis_directory``.
"""

from kvferry.kvstore.directory.embedded import Directory, EmbeddedDirectory
from kvferry.kvstore.directory.placements import InventoryDigest, InventoryReport, Replica

__all__ = ["Directory", "EmbeddedDirectory", "InventoryDigest", "InventoryReport", "Replica"]
