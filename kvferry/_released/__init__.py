"""What only the callers of earlier releases need."""
