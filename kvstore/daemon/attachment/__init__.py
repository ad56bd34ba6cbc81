"""A pool's interface to its worker: sockets, session and doorbell."""
