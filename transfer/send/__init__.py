"""The parts of ``transfer.engine``, which sends KV pages. Read ``link`` first.

A *link* is the connection to one peer sidecar. It multiplexes *hand-offs*, and sends each as a series of *frames*.

- ``connect`` opens a link, and ``peer_links`` decides when to retry.
- ``handoff`` is the caller's handle, ``session`` is the state of one hand-off, and ``open_handoffs`` keeps those of a link.
- ``block_sends`` is a shortcut for pages that fit into one frame. ``checksum_sender`` sends the checksums of either kind.
- ``transmitter`` submits frames. ``scheduler`` and ``fair_queue`` choose the next one and ``frame_size`` sizes it, within the
  sidecar-wide limits of ``credit`` and ``rate_limit``.
"""
