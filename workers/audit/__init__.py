"""The engines' half of the KV audit, which vLLM and SGLang share: projecting pages, and keeping sketches for the router.

:mod:`kvferry.common.protocol.audits` has the messages, and :mod:`kvferry.common.protocol.sketches` the comparison,
which the router runs.
"""
