"""The engines' half of the KV audit, which vLLM and SGLang share: digesting and projecting pages, and answering the router.

:mod:`kvferry.common.protocol.audits` has the messages. The router runs the comparisons.
"""
