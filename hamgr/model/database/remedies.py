"""The only advice that may name a command which can discard commits.

Invariant: no such command is advised while a primary serves the data. An operator who follows
advice in an emergency rarely questions it. `hamgr database reinit` is not among these commands: it
needs a primary on another node, and keeps whatever that lacks.
"""


def restore(advice: str, *, is_served: bool, otherwise: str) -> str:
    """Return `advice` with the command in place of "{}", or `otherwise` if data is served."""
    return otherwise if is_served else advice.replace("{}", "`hamgr database restore`")


def accept_loss(advice: str, arguments: str = "", *, is_served: bool, otherwise: str) -> str:
    """Like `restore`, for the command that forces a promotion."""
    command = f"hamgr database accept-loss {arguments}".strip()
    return otherwise if is_served else advice.replace("{}", f"`{command}`")
