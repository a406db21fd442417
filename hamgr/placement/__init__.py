"""Chooses the nodes of groups from their constraints and scores, and explains the choice."""
