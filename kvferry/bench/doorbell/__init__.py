"""The doorbell microbenchmark."""
