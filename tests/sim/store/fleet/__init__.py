"""The fleet scenario: sidecars that differ, come and go, and share a directory and a bucket.

``plan`` draws a run, ``members`` are its processes, ``traffic`` and ``events`` are what happens to them, and ``world`` orders
those. ``calls`` checks each result against ``contract``, which says what must miss, and ``copies``, which says what must hit.
"""
