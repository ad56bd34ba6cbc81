"""Removes the bytes that floors have declared dead from disks, the bucket and free memory, and reports the progress."""
