"""Connects the KV hand-off protocol (:mod:`kvferry.transfer.exchange`) to the sidecar's pools and sockets.

Read ``ranks`` first. It runs one instance of the protocol, called an *exchange*, for each connected engine rank. ``plane`` moves
the KV for an exchange: a receiver lets a peer write to some blocks (a *grant*), and the sender writes to them (a *push*).

Control messages travel on separate connections, called *channels*. ``peers`` sends requests to other sidecars, and ``callers``
serves their requests. Channels also carry ``pulls`` of cached blocks. ``data_port`` accepts all connections.
"""
