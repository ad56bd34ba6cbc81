"""Maps HiCache's host pools to blocks of the store."""
