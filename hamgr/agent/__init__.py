"""The agent: runs the engine in an asyncio event loop and executes its effects."""
