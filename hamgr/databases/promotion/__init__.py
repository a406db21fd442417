"""Database-neutral decisions about promotion (docs/developer/replication.md).

Invariant: in the synchronous modes, a new primary has every acknowledged commit, and no earlier
primary gets a further commit acknowledged. Only an operator can accept a loss.

The engine decides which node may be the primary, and this package whether that is safe. Like the
engine, it performs no I/O, so drivers and the simulator run the same code.

- The invariant rests on `election`, `promotion` and `sync_set`, and on the promises and positions
  in `local` and `history`. Read these first.
- `follower`, `suspension` and `restore` keep it during a repair, a suspension and a restore.
- `member` runs all of these for one node, and `actions` connects it to the engine.
- `scoring`, `supervision`, `recovery`, `replay` and `flush` decide what to prefer and how long to
  wait. `summarize` describes the result.

The rules for databases that hamgr promotes belong here. Those for databases that elect their
primary belong in `databases.bootstrap`, and I/O in `databases.runtime`.
"""
