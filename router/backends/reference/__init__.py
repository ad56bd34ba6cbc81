"""The backend for ``kvferry worker``, and the smallest example of one. Read ``request`` first."""
