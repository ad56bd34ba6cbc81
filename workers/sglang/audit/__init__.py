"""The KV audit in an SGLang scheduler.

``scheduler`` follows the routers' orders, and starts a ``reading`` of each audited prompt. ``sketcher`` tells that what to digest
and project. ``layers`` finds a prompt in each buffer, and ``rows`` knows the buffers' formats.
"""

from kvferry.workers.sglang.audit.scheduler import install_audit

__all__ = ["install_audit"]
