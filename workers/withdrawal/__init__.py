"""An engine's half of :mod:`kvferry.common.protocol.withdrawals`.

Read ``state`` first, which is in each scheduler. ``middleware`` connects it to routers, and ``logits`` notices NaNs in a rank.
``pages`` searches cached KV for them.
"""
