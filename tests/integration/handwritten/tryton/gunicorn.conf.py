"""Install as /etc/tryton/gunicorn.conf.py."""

from functools import partial

import psycopg
import trytond.config

bind = "0.0.0.0:8000"
# A request can use two database connections, so keep workers * threads below the pooler's
# pool_size, which is 20 by default.
workers = 2
threads = 8
# Load Tryton's modules once, before the port opens.
preload_app = True
# A request would fail if HAProxy sent it just as Gunicorn closes an idle connection.
keepalive = 0
graceful_timeout = 5
control_socket_disable = True

# Requests go through this node's PgBouncer, which makes them wait during a switchover.
trytond.config.set("database", "uri", "postgresql://crm@127.0.0.1:6432/")
# PgBouncer before 1.21 (Debian 12) does not support prepared statements, and Tryton has no setting
# that turns them off.
psycopg.Connection.connect = partial(psycopg.Connection.connect, prepare_threshold=None)
