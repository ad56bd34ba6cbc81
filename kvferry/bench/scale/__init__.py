"""The benchmark of how a store's operations grow with its size, in bytes and in blocks.

Filling and resynchronization end when the directory finds a sample of 64 prefixes, a drain when the last block has reached the
other sidecar, and an erase when the sidecar reports that the bytes are gone. A stall is the delay of a timer on the event loop,
without the loop's own waits for a free CPU. Equal stalls of all processes mean that their virtual machine was paused.

The short operations are also measured on a sparse store of 1 TB, which may grow to 2 GiB. The other projections are linear, and
treat growth within the noise as none.

Read ``measurement.py`` first.
"""
