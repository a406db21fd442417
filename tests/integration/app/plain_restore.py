"""Times a restore of an application's data with the backup programs alone."""

import json
import time

from hamgr.options.times import format_time
from tests.integration.app.harness import App
from tests.integration.install.nodes import Node
from tests.support import s3

_DATA, _FILES = "/var/tmp/plain", "/srv/hamgr/crm/plain"
_RESTIC = f"""
export AWS_ACCESS_KEY_ID={s3.KEY} AWS_SECRET_ACCESS_KEY={s3.SECRET}
plain() {{
    restic --cacert=/etc/s3.pem --no-lock --no-cache --password-file="/etc/hamgr/$1.key" \\
        --repo="s3:https://s3.test:{s3.PORT}/{s3.BUCKET}/crm/$2" "${{@:3}}"
}}
files() {{ plain crm-backup application "$@"; }}
database() {{ plain crm-database-backup database/mariadb/crm "$@"; }}
"""
_POSTGRESQL = f"""
cd /; as="runuser -u postgres --"
$as pgbackrest --config=/run/postgresql/hamgr-crm-db.db/pgbackrest.conf --stanza=crm restore \\
    --pg1-path={_DATA} --type=time --target="$target+00" --target-action=promote \\
    --target-timeline=current --archive-mode=off
$as touch {_DATA}/postgresql.conf; echo 'local all all peer' >{_DATA}/pg_hba.conf
$as /usr/lib/postgresql/*/bin/pg_ctl start -D {_DATA} -l {_DATA}/log \\
    -o '-p 5434 -c hot_standby=off'
until $as psql -p 5434 -c SELECT; do test -e {_DATA}/postmaster.pid; sleep 0.1; done
"""
_MARIADB = f"""
for id in $snapshots; do
    database restore "$id" --target="{_DATA}/${{logs:-}}"; logs=logs
done
cd {_DATA}; chown -R mysql: .
socket=--socket={_DATA}/socket
mariadbd --no-defaults --user=mysql --datadir={_DATA}/data --skip-networking $socket \\
    --pid-file={_DATA}/pid &>log &
until mariadb --no-defaults $socket -e 'DO 0'; do kill -0 $!; sleep 0.1; done
read -r file offset _ <data/*backup_binlog_info
TZ=UTC mariadb-binlog --no-defaults --skip-gtid-strict-mode -j"$offset" --stop-datetime="$target" \\
    $(ls logs/* | sed -n "/${{file##*/}}/,\\$p") | mariadb --no-defaults $socket --binary-mode
"""
_REMOVE = f"""
for pid in $(head -qn1 {_DATA}/pid {_DATA}/postmaster.pid || :); do
    kill -QUIT "$pid"; while kill -0 "$pid"; do sleep 0.1; done
done
rm -rf {_DATA} {_FILES}
"""


def seconds(app: App, at: int) -> float:
    """Restore the files, and recover the database to a Unix time, beside production.

    The writer must not have changed since the last backup.
    """
    node, target = app.holder("db"), format_time(at).replace("T", " ").removesuffix("Z")
    node.run("hamgr app backup --list")  # This archives the latest commits.
    is_mariadb = "mariadb-server" in app.product.packages
    database = f"snapshots='{_snapshots(node)}'{_MARIADB}" if is_mariadb else _POSTGRESQL
    files = f"files restore latest --tag=part=files --target={_FILES}"
    began = time.monotonic()
    try:
        node.run(f"{_RESTIC}{files}; target='{target}'\n{database}")
        return time.monotonic() - began
    finally:
        node.run(_REMOVE)


def _snapshots(node: Node) -> str:
    """Return the IDs of MariaDB's last backup, and of the last snapshot of each range of logs."""
    chain: dict[str, str] = {}
    for each in json.loads(node.run(f"{_RESTIC}database snapshots --json")):
        start = next((tag for tag in each["tags"] if tag.startswith("start=")), "")
        chain = (chain if start else {}) | {start: each["id"]}
    return " ".join(chain.values())
