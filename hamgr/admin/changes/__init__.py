"""The operator's side of `hamgr config apply`: forecast, proposal, trial and rollback.

How an agent tests and adopts a revision belongs in `agent.reconfigure`. The schema and the
comparison of configurations belong in `config`.
"""
