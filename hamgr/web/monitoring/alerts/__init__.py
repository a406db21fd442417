"""Notices about failovers and problems, sent once for the cluster."""
