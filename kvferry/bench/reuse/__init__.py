"""The prefix reuse benchmark."""
