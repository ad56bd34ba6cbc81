"""Puts KV blocks and values into the sidecar's store, and reads them. Read ``blocks`` first.

- ``blocks`` copies KV between the caller's tensors and the store pool. A *hold* keeps the pool's blocks in place meanwhile.
- ``values`` stores byte strings of any size as chains of blocks. The first block is the *head*; see ``value_format``.
- ``sharing`` decides which ranks share a pool, and ``parts`` lets each of them copy only its part of a block.
"""
