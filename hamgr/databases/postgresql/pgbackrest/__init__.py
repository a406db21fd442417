"""The configuration and the commands of pgBackRest."""
