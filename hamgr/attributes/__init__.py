"""Node attributes."""
