"""The agent: runs the engine in an asyncio event loop and executes its effects.

Code of the agent's process belongs here. The modules of this directory use only `hamgr.ports`, and
`startup` supplies the adapters. Decisions belong in `engine`, and access to other systems in
`adapters` and `drivers`.
"""
