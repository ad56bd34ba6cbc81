"""Views and copies the caller's tensors, whichever framework they belong to.

Start with ``tensors``, which checks KV tensors against a spec and addresses them by block. ``arrays`` treats numpy arrays and
torch tensors alike, and ``dlpack`` imports those of other frameworks. ``aliasing`` checks destinations that share memory.
``stream`` addresses a pool's scattered blocks as one range of bytes.
"""
