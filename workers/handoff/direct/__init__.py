"""The hand-off paths from device to device, which bypass the staging pool.

Read ``receiver`` first, which divides each load into transfers. ``transfers`` runs each as an ``attempt`` on the path that
``choice`` gives it, and on first contact with a peer runs a *probe*, which transfers a test ``pattern``. It *holds* the blocks of
a failed load until no write can reach them. A *token* is a random ID of a peer's registered cache, which reveals a restart. A
*view* is a set of cache arrays that have one layout and are transferred together.

With ``auto``, ``trials`` has ``timing`` measure loads, and ``speeds`` puts the paths in the order in which ``choice`` tries them.

``paths`` opens the paths that a rank's ``device_path`` asks for. For RDMA, ``dmabufs`` exports the cache to the sidecar's NIC.
For NIXL, the prefill sidecar answers with a *loan*, the IDs of blocks that may be read; ``loans`` turns it into addresses, and
``nixl`` reads them through ``nixl_agent``.
"""
