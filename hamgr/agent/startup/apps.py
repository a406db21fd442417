"""The agent's side of hamgr-apps.service: it starts the unit, and reads its report from memory."""

import logging
import os
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from msgspec import DecodeError, json
from msgspec.structs import replace

from hamgr.adapters.process.modules import run_program
from hamgr.agent.startup.port_filter import FILTER_UNIT
from hamgr.config.apps.application import (
    NEXT_REVISION,
    REPORT,
    RUN_ROOT,
    UNIT,
    Application,
    task_report_file,
)
from hamgr.files import write_file
from hamgr.model.errors import Finding
from hamgr.model.operation import TaskReport
from hamgr.model.types import NodeName
from hamgr.ports import AppReport

log = logging.getLogger(__name__)

SET_UP_S = 60.0
_NO_REPORT = AppReport(problems=(Finding("it has not been set up", f"see `journalctl -u {UNIT}`"),))


class AppSetup:
    """Has this node set up for a revision before its services use that revision."""

    def __init__(self, node: NodeName, apps: Iterable[Application]) -> None:
        self._node = node
        self._apps: dict[str, tuple[bool, list[Path], Path]] = {}
        self.commit(apps)

    async def prepare(self, document: str) -> None:
        """Run the unit and close the ports for the next revision. Failures show in the status."""
        write_file(NEXT_REVISION, document.encode(), durable=False)
        # A run that is in progress may have read the former revision, so `start` would not do.
        command = ["/bin/systemctl", "restart", UNIT, FILTER_UNIT]
        result = await run_program(command, timeout_s=SET_UP_S)
        if not result.ok:
            log.warning("cannot set up the applications: %s", result.reason)

    def commit(self, apps: Iterable[Application]) -> None:
        """Follow the revision that is now in use."""
        own = (app for app in apps if self._node in app.nodes)
        self._apps = {
            app.name: (app.is_installed, app.restart_markers, RUN_ROOT / app.copy_unit() / "url")
            for app in own
        }
        with suppress(OSError):
            NEXT_REVISION.unlink()

    def reports(self) -> dict[str, AppReport]:
        """Return the state of each application that this node runs."""
        found: dict[str, AppReport] = {}
        with suppress(OSError, DecodeError):
            found = (
                json.decode(REPORT.read_bytes(), type=dict[str, AppReport]) if self._apps else {}
            )
        return {
            name: replace(
                found.get(name, _NO_REPORT),
                is_unfinished=not is_installed,
                needs_restart=any(map(os.path.lexists, markers)),
                copy_url=_text(url_file),
                task=_task_report(name),
            )
            for name, (is_installed, markers, url_file) in self._apps.items()
        }


def _task_report(app: str) -> TaskReport | None:
    with suppress(OSError, DecodeError):
        return json.decode(task_report_file(app).read_bytes(), type=TaskReport)
    return None


def _text(file: Path) -> str:
    with suppress(OSError):
        return file.read_text()
    return ""
