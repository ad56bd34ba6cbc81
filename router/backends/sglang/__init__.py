"""The backend for SGLang. Both instances get the request at once, and find each other through the bootstrap server."""
