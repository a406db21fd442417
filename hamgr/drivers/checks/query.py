"""The check `query`. It runs in the health check worker, which loads a library only to use it."""

import math
import ssl
import time
from contextlib import closing
from datetime import UTC, datetime

from hamgr.drivers.checks.settings import QueryProbe
from hamgr.options.secrets import SecretFileError, read_secret


class OverdueError(Exception):
    """The query has run, and shows no recent time."""


def check_query(probe: QueryProbe) -> None:
    """Run a query. Blocks. Raises OverdueError, or OSError if there is no usable result."""
    fetch = _postgresql if probe.driver == "postgresql" else _mysql
    try:
        row = fetch(probe, read_secret(probe.password_file))
    except (SecretFileError, ImportError) as error:
        raise OSError(str(error)) from None
    if not row or row[0] is None:
        raise OverdueError("the query shows no run; see the scheduler's log")
    if (age_s := time.time() - unix_time(row[0])) > probe.max_age_s:
        raise OverdueError(
            f"the last run was {age_s:.0f} s ago, and max_age is {probe.max_age_s:g} s; see the "
            "scheduler's log"
        )


def unix_time(value: object) -> float:
    """Return a timestamp or a number as seconds since 1970. Raises OSError for other values."""
    try:
        if isinstance(value, datetime):
            return value.replace(tzinfo=value.tzinfo or UTC).timestamp()
        # Milliseconds, or a date such as 20300101000000, would always pass.
        if 0 <= (seconds := float(str(value))) < 1e10:
            return seconds
    except ValueError:
        pass
    raise OSError("the result is neither a timestamp nor seconds since 1970; correct the query")


def _postgresql(probe: QueryProbe, password: str) -> tuple[object, ...] | None:
    import psycopg

    limit_ms = math.ceil(probe.timeout_s * 1000)
    try:
        connection = psycopg.connect(
            host=probe.host,
            port=probe.port,
            dbname=probe.database,
            user=probe.user,
            password=password,
            sslmode="verify-ca" if probe.ca_file else "require",
            sslrootcert=probe.ca_file or None,
            channel_binding="require" if probe.binds_channel else "prefer",
            connect_timeout=math.ceil(probe.timeout_s),
            keepalives_idle=math.ceil(probe.timeout_s),
            tcp_user_timeout=limit_ms,
            options=f"-c statement_timeout={limit_ms} -c TimeZone=UTC",
        )
        with closing(connection):
            connection.read_only = True
            return connection.execute(probe.query.encode()).fetchone()
    except psycopg.Error as error:
        raise OSError(" ".join(str(error).split())) from None


def _mysql(probe: QueryProbe, password: str) -> tuple[object, ...] | None:
    import pymysql

    class UnverifiedConnection(pymysql.Connection):
        def _create_ssl_ctx(self, options: object) -> ssl.SSLContext:
            # PyMySQL would spend 0.1 s on loading the system's CAs, and then not use them.
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
            context.check_hostname = False
            context.verify_mode = ssl.CERT_NONE
            return context

    connect = pymysql.connect if probe.ca_file else UnverifiedConnection

    # Without a limit in the server, the queries behind a lock would use up its connections.
    limit = f"max_execution_time = {math.ceil(probe.timeout_s * 1000)}"
    if probe.driver == "mariadb":
        limit = f"max_statement_time = {probe.timeout_s:f}"
    try:
        connection = connect(
            host=probe.host,
            port=probe.port,
            database=probe.database,
            user=probe.user,
            password=password.encode(),
            ssl_ca=probe.ca_file or None,
            ssl_verify_cert=bool(probe.ca_file) or None,
            connect_timeout=math.ceil(probe.timeout_s),
            read_timeout=probe.timeout_s,
            init_command=f"SET time_zone = '+00:00', {limit}",
        )
        with closing(connection), connection.cursor() as cursor:
            cursor.execute("START TRANSACTION READ ONLY")
            cursor.execute(probe.query)
            return cursor.fetchone()
    except pymysql.Error as error:
        raise OSError(str(error.args[-1])) from None
