"""kvferry's own binding of the system's libibverbs, for the Pythons that have no pyverbs. It needs no compiler.

``abi`` declares the C structures and functions. ``objects`` has the part of pyverbs' interface that kvferry uses. Read
``objects`` first.
"""
