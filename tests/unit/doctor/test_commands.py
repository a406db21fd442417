"""The commands of services, looked for on this very machine."""

from pathlib import Path

from hamgr.config.schema import Monitor, Service
from hamgr.doctor.collect.commands import hook_commands
from hamgr.options.values import Command


def script(path: Path, text: str = "#!/bin/sh\n", mode: int = 0o755) -> Command:
    path.write_text(text)
    path.chmod(mode)
    return Command((str(path), "--fast"))


def test_what_cannot_be_run_here_is_named_with_its_key(tmp_path: Path) -> None:
    bad = Service(
        name="app",
        start=Command((f"{tmp_path}/none",)),
        stop=script(tmp_path / "stop", mode=0o644),
        promote=script(tmp_path / "promote", "#!/opt/none/python\n"),
        monitor=Monitor(command=Command(("/no/such/check",))),
    )
    good = Service(name="web", start=script(tmp_path / "start"), stop=Command(("/bin/true",)))
    unit = Service(name="db", driver="systemd", unit="db.service")
    found = hook_commands({("crm", "app"): bad, ("crm", "web"): good, ("crm", "db"): unit})
    assert [(one.service, one.faults) for one in found.services] == [
        (
            "app",
            {
                "start": f"{tmp_path}/none is not there",
                "stop": f"{tmp_path}/stop may not be executed",
                "promote": f"{tmp_path}/promote is for /opt/none/python, which is not there",
                "monitor.command": "/no/such/check is not there",
            },
        ),
        ("web", {}),
    ]
