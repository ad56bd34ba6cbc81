"""The placement directory benchmark."""
