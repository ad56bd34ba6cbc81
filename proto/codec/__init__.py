"""Converts between kvferry's types and protobuf messages. No other package imports the generated modules.

Callers and servers use the RPC definitions in :mod:`kvferry.proto.codec.api`. Every decoder raises ValueError for an
invalid message, which the RPC layer reports as a ProtocolError.
"""
