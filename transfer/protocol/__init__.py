"""The handshake and control messages of a data connection, for both of its ends.

``wire`` encodes and validates them, and ``sockets`` carries them. ``authentication`` proves each end's
identity before the first one. ``steps`` lets a handshake wait without a thread.

Read ``wire`` first. The *initiator* is the end that connects and writes KV, and the *target* is the end that accepts.
"""
