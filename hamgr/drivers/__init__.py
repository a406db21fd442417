"""Service drivers."""
