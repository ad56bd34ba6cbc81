"""The backend for ``kvferry worker``: the router tokenizes and drives workers and daemons over gRPC."""
