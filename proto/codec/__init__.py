"""Converts between kvferry's types and protobuf messages. No other package imports the generated modules.

Callers and servers use the RPC definitions in :mod:`kvferry.proto.codec.api`. Every decoder raises ValueError for an invalid
message, which the RPC layer reports as a ProtocolError.

Read ``api`` first. A *wire* is a message class with its encoder and decoder. ``derive`` builds wires from dataclasses, for the
messages in ``shared``, ``messages`` and ``order``. ``rpc`` calls and serves methods over gRPC, secured by ``tls`` and ``access``,
and ``framed`` carries the latency-critical ones over a plain Unix socket.
"""
