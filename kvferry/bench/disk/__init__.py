"""The disk tier benchmark."""
