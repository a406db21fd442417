"""Keeps pg_upgrade from running the code of ordinary roles. The coroutines raise ServerError.

pg_upgrade creates each object again as the superuser. The server then evaluates the constant parts
of generated columns, indexes and constraints, and checks constants against their domains. Any owner
of a table could thus become a superuser.
"""

import re

from hamgr.databases.postgresql.session import PostgresqlSession
from hamgr.databases.runtime.system import ServerError

_PREFIX = "hamgr_blocked_"
_SETTING = f"default_table_access_method={_PREFIX}"
"""A function with this setting can be created, but not called, because the access method does not
exist. Only a superuser could create one."""
_ORDINARY = "(SELECT oid FROM pg_roles WHERE NOT rolsuper)"
_BLOCK = f"""
UPDATE pg_proc SET proconfig = array_append(proconfig,
    '{_SETTING}' || left(regexp_replace(proname, '[^a-zA-Z0-9]', '_', 'g'), 48))
WHERE proowner IN {_ORDINARY} AND prolang IN (SELECT oid FROM pg_language WHERE lanpltrusted)
"""
_UNBLOCK = f"""
UPDATE pg_proc SET proconfig = nullif(
    ARRAY(SELECT item FROM unnest(proconfig) AS item WHERE NOT item ^@ '{_SETTING}'), '{{}}')
WHERE EXISTS (SELECT FROM unnest(proconfig) AS item WHERE item ^@ '{_SETTING}')
"""
# Unlike the other expressions, a domain's check can call a built-in function with side effects.
# Those that run a query are volatile, or not parallel safe. pg_depend omits built-in functions.
_UNSAFE_DOMAINS = f"""
SELECT current_database(), contypid::regtype::text
FROM pg_constraint JOIN pg_type ON pg_type.oid = contypid,
    regexp_matches(conbin::text, 'funcid ([0-9]+)', 'g') AS called, pg_proc
WHERE pg_proc.oid = called[1]::oid AND typowner IN {_ORDINARY} AND proowner NOT IN {_ORDINARY}
AND (provolatile = 'v' OR provolatile = 's' AND proparallel <> 's')
"""
_REMEDY = "review it, and make a superuser its owner until the upgrade has ended"


async def block(session: PostgresqlSession) -> None:
    """Make each call of an ordinary role's function fail, in a copy of the session's database."""
    for database, domain in await session.query(_UNSAFE_DOMAINS, timeout_s=None):
        raise ServerError(
            f"pg_upgrade could run the check of the domain {domain} in {database} as the superuser",
            f"{_REMEDY}",
        )
    await session.query(_BLOCK, timeout_s=None)


async def unblock(session: PostgresqlSession) -> None:
    """Undo `block` in the upgraded database."""
    await session.query(_UNBLOCK, timeout_s=None)


def explain(server_error: str) -> str:
    """Return the cause and the remedy if `block` has led to an error of the server, or else ""."""
    if found := re.search(rf"{_PREFIX}(\w+)", server_error):
        return f"pg_upgrade would run the function {found[1]} as the superuser; {_REMEDY}"
    return ""
