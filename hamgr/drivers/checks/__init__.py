"""Health checks and the agent's own probes: their settings, execution and scheduling.

Running a check belongs here. The reaction to its result belongs in `engine`, and the checks of
`hamgr doctor` in `admin.doctor`.
"""
