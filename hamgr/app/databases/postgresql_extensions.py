"""Finds the changes to the objects of PostgreSQL's extensions, which pg_dump omits.

The catalog does not record what was changed. The objects are therefore compared with those of the
same extensions in a temporary server.
"""

import shutil
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from msgspec import DecodeError, json

from hamgr import programs
from hamgr.app.secrets import AppError

_SERVER_S = 120.0
AS_ORDINARY_ROLE = r"""
CREATE ROLE ordinary;
SELECT format('GRANT USAGE ON SCHEMA %I TO ordinary', nspname) FROM pg_namespace \gexec
SET ROLE ordinary;
"""
"""A script that leaves a session the rights that the application has after loading an export."""
DEFINITIONS = r"""
SET LOCAL search_path = '' \; SET LOCAL jit = off \;
WITH RECURSIVE part (catalog, id) AS (
    SELECT classid, objid FROM pg_depend WHERE deptype = 'e'
    UNION SELECT classid, objid FROM pg_depend JOIN part ON (refclassid, refobjid) = (catalog, id)
    WHERE deptype = 'a'
)
SELECT coalesce(jsonb_object_agg(pg_describe_object(catalog, id, 0), concat(CASE catalog::regclass
    WHEN 'pg_proc'::regclass THEN (
        SELECT concat(CASE WHEN prokind <> 'a' THEN pg_get_functiondef(id) END,
            (SELECT (aggtransfn, aggfinalfn, agginitval) FROM pg_aggregate WHERE aggfnoid = id),
            '-- the application may execute it: ', has_function_privilege(id, 'EXECUTE'))
        FROM pg_proc WHERE oid = id)
    WHEN 'pg_class'::regclass THEN (
        SELECT concat_ws(E'\n', pg_get_viewdef(id), pg_get_indexdef(id), reloptions,
            CASE WHEN relrowsecurity THEN 'ROW LEVEL SECURITY' END,
            CASE WHEN relpersistence = 'u' THEN 'UNLOGGED' END,
            (SELECT (seqincrement, seqmin, seqmax, seqcycle)::text
                FROM pg_sequence WHERE seqrelid = id),
            (SELECT 'GRANT ' || string_agg(name, ', ')
                FROM unnest('{SELECT,INSERT,UPDATE,DELETE}'::text[]) AS name
                WHERE relkind IN ('r', 'p', 'v') AND has_table_privilege(id, name)),
            CASE WHEN relkind = 'r' AND has_table_privilege(id, 'SELECT')
                AND has_schema_privilege(relnamespace, 'USAGE')
            THEN query_to_xml(format(
                'SELECT count(*) AS omitted_rows, sum(hashtext(line)) AS checksum FROM ('
                'SELECT concat(t.*) FROM ONLY %1$s t EXCEPT SELECT concat(t.*) FROM '
                '(SELECT * FROM ONLY %1$s %2$s) t) AS omitted (line)', id::regclass,
                coalesce((SELECT extcondition[array_position(extconfig, id)] FROM pg_extension
                    WHERE id = ANY (extconfig)), 'WHERE false')), false, true, '') END)
        FROM pg_class WHERE oid = id)
    WHEN 'pg_type'::regclass THEN (
        SELECT concat_ws(E'\n', 'DEFAULT ' || pg_get_expr(typdefaultbin, 0),
            CASE WHEN typnotnull THEN 'NOT NULL' END, concat('STORAGE ', typstorage),
            (SELECT array_agg(enumlabel ORDER BY enumsortorder) FROM pg_enum WHERE enumtypid = id))
        FROM pg_type WHERE oid = id)
    WHEN 'pg_constraint'::regclass THEN pg_get_constraintdef(id)
    WHEN 'pg_rewrite'::regclass THEN pg_get_ruledef(id)
    WHEN 'pg_trigger'::regclass THEN (
        SELECT concat(pg_get_triggerdef(id), ' -- ', tgenabled) FROM pg_trigger WHERE oid = id)
    WHEN 'pg_event_trigger'::regclass THEN (
        SELECT evtenabled::text FROM pg_event_trigger WHERE oid = id)
    WHEN 'pg_attrdef'::regclass THEN (
        SELECT pg_get_expr(adbin, adrelid) FROM pg_attrdef WHERE oid = id)
    WHEN 'pg_policy'::regclass THEN (
        SELECT (pg_get_expr(polqual, polrelid), pg_get_expr(polwithcheck, polrelid))::text
        FROM pg_policy WHERE oid = id)
    WHEN 'pg_operator'::regclass THEN (
        SELECT (oprcode, oprrest, oprjoin)::text FROM pg_operator WHERE oid = id)
    WHEN 'pg_foreign_data_wrapper'::regclass THEN (
        SELECT (fdwhandler::regproc, fdwvalidator::regproc, fdwoptions,
            has_foreign_data_wrapper_privilege(id, 'USAGE'))::text
        FROM pg_foreign_data_wrapper WHERE oid = id)
    WHEN 'pg_ts_dict'::regclass THEN (SELECT dictinitoption FROM pg_ts_dict WHERE oid = id)
    WHEN 'pg_ts_config'::regclass THEN (
        SELECT array_agg((maptokentype, mapdict::regdictionary)
            ORDER BY maptokentype, mapseqno)::text
        FROM pg_ts_config_map WHERE mapcfg = id)
    END,
    (SELECT string_agg(format(E'\n%I %s%s', attname, format_type(atttypid, atttypmod),
            CASE WHEN attnotnull THEN ' NOT NULL' END), '' ORDER BY attnum)
        FROM pg_attribute WHERE attnum > 0 AND NOT attisdropped AND attrelid = CASE
            WHEN catalog = 'pg_class'::regclass THEN id
            WHEN catalog = 'pg_type'::regclass THEN (SELECT typrelid FROM pg_type WHERE oid = id)
        END)
)), '{}') FROM part;
"""
"""A script whose last line of output is JSON, with the definition of each object of an extension.

It includes what belongs to such an object, such as a trigger. No definition contains an OID, so two
servers can be compared. psql sends the statements as one transaction, so the settings do not stay
in a pooled connection. The script reads tables, so the superuser must not run it on real data."""


def changed_objects(original: str, present: str) -> dict[str, str]:
    """Compare two outputs of DEFINITIONS, and return the present definitions that differ, by name.

    Raises AppError.
    """
    before = _decoded(original)
    after = _decoded(present)
    names = (name for name in sorted(before | after) if before.get(name) != after.get(name))
    return {name: after.get(name, "-- no longer part of its extension") for name in names}


def _decoded(output: str) -> dict[str, str]:
    try:
        line = output.rpartition("\n")[2].encode(errors="replace")
        return json.decode(line, type=dict[str, str])
    except DecodeError as error:
        raise AppError(f"the database's answer is not valid: {error}") from None


@contextmanager
def empty_server(binaries: str, user: str, port: int) -> Iterator[Path]:
    """Start a new server without a TCP port, and yield the private directory of its socket.

    The server may not accept connections yet. Raises HamgrError and OSError.
    """
    environment = programs.CLEAN_ENVIRONMENT
    with tempfile.TemporaryDirectory(prefix="hamgr-export-", dir="/var/tmp") as name:
        shutil.chown(name, user)
        initdb = (f"{binaries}/initdb", "--no-sync", "--auth=peer", "--encoding=UTF8", name)
        programs.run(initdb, limit_s=_SERVER_S, user=user, environment=environment, cwd="/").check()
        options = ("-D", name, "-k", name, "-p", str(port), "-h", "", "-F", "-B", "16MB")
        with programs.started(
            ("setpriv", "--pdeathsig", "INT", f"{binaries}/postgres", *options),
            stop_s=_SERVER_S,
            user=user,
            environment=environment,
            cwd="/",
            stderr=programs.DISCARD,
        ):
            yield Path(name)
