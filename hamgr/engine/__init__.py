"""The decision engine: a state machine that turns events into effects.

The engine performs no I/O and reads no clock. `hamgr.engine.engine.Engine` is the entry point, and
`hamgr.engine.inspect` provides read-only access to its state. The "rule N" references in this
package point to docs/developer/protocol.md.

Decisions about leases, groups, fencing and the plan belong here. Their execution belongs in
`agent`, and knowledge of a database in `databases`.
"""
