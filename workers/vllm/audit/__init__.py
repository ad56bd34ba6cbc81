"""The KV audit in vLLM, with which routers check that reused KV is correct. :mod:`kvferry.workers.audit` defines the terms.

Start with ``scheduler``, which follows the requests that a router has marked for an audit. ``spans`` chooses the *spans*, the
ranges of tokens to read in each KV cache group. A *task* asks all ranks to read some spans. ``tasks`` keeps vLLM from reusing
their blocks meanwhile. ``rank`` runs the tasks, and ``layers`` reads the pages.
``hooks`` connects both sides to the connector.
"""
