"""Read-only collection of facts about this machine and its surroundings."""
