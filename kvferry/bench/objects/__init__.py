"""The object tier benchmark."""
