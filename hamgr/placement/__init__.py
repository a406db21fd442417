"""Chooses the nodes of groups from their constraints and scores, and explains the choice.

Pure functions of the constraints belong here. When and in which order groups move belongs in
`engine.leader`.
"""
