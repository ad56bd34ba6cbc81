"""The KV audit in an SGLang scheduler, with which a router checks that a prompt's KV is correct.

An audit computes exact *digests* of the KV, to compare a copy with its source, and random *projections*, to compare it with a
recomputation. :mod:`kvferry.workers.audit` defines the other terms.

Start with ``scheduler``, which finds the routers' audit instructions in requests. ``reading`` has one rank's state for an audited
prompt, and ``sketcher`` chooses what to digest and project. ``layers`` finds a prompt in each KV buffer, ``rows`` decodes the
buffers' formats, and ``states`` copies recurrent states.
"""

from kvferry.workers.sglang.audit.scheduler import install_audit

__all__ = ["install_audit"]
