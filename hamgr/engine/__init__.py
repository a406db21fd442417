"""The decision engine: a state machine that turns events into effects.

The engine performs no I/O and reads no clock. `hamgr.engine.engine.Engine` is the entry point, and
`hamgr.engine.inspect` provides read-only access to its state. The "rule N" references in this
package point to docs/reference/protocol.md.
"""
