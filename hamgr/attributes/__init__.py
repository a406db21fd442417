"""Node attributes: named values that drivers and operators set, replicated to all nodes."""
