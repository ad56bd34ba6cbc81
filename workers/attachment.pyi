# Type checkers read this supported path here. At run time, kvferry/_released/aliases.py serves it.

from kvferry.workers.session.attachment import Attachment, DaemonBlocks, attach_memory, keep_attached, request_pool

__all__ = ["Attachment", "DaemonBlocks", "attach_memory", "keep_attached", "request_pool"]
