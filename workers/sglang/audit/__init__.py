"""The KV audit in an SGLang scheduler. :mod:`kvferry.workers.audit` defines the terms.

Start with ``scheduler``, which finds the routers' orders in requests. ``reading`` has one rank's state for an audited prompt, and
``sketcher`` chooses what to digest and project. ``layers`` finds a prompt in each buffer, ``rows`` decodes their formats, and
``states`` copies recurrent states.
"""

from kvferry.workers.sglang.audit.scheduler import install_audit

__all__ = ["install_audit"]
