"""Installs, adopts, restores, upgrades and recovers an application, such as a CRM.

Each of `install`, `adopt`, `restore`, `upgrade` and `recover` has one procedure, and begins with
the list of its steps. The leader's node runs them as operations; `steps` explains how.

- `profiles/` describes the applications that hamgr ships with.
- `drafts/` runs in the operator's command, which prepares a configuration before an operation.
- `cluster/` runs on the leader, and has all that a step can do to the cluster.
- `node/` runs on a single node. A step asks for such work with a request from `tasks`.
- `databases/` has the differences between PostgreSQL and MariaDB.

The syntax of the `[app]` table and of profiles belongs in `config.apps`, which the agent needs.
"""
