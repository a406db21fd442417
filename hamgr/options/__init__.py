"""Typed configuration values."""
