"""The checks that the built-in drivers run for `hamgr doctor` and `hamgr config apply`."""

import os
from pathlib import Path

import pytest

from hamgr.admin.doctor.collect.services import check_services
from hamgr.config.load import parse
from hamgr.config.schema import Config
from hamgr.config.specs import service_configs
from hamgr.drivers.hook import HookDriver
from hamgr.drivers.ocf.catalogue import AgentCatalogue
from hamgr.drivers.ocf.checks import diagnose
from hamgr.drivers.settings import Diagnosis, Monitor
from hamgr.drivers.systemd import diagnostics
from hamgr.drivers.systemd.diagnostics import UnitFacts, diagnose_unit, query_unit
from hamgr.options.values import Command
from tests.integration.ocf.ocf_service import write_agent
from tests.unit.config.files import GOOD
from tests.unit.drivers.hook_driver import hook_service

pytestmark = pytest.mark.quick


AGENT = """cat <<'E'
<resource-agent name="thing"><parameters>
<parameter name="config" unique="1" required="1"><content type="string"/></parameter>
<parameter name="port"><content type="integer"/></parameter>
</parameters><actions><action name="start" timeout="60"/><action name="stop" timeout="20"/>
</actions></resource-agent>
E"""
LONG_START = 'start_timeout = "60s"\n'


def config(*tables: str) -> Config:
    result = parse(GOOD + "".join(tables))
    assert result.config is not None, result.errors
    return result.config


def group(name: str, node: str = "n2") -> str:
    return f'\n[group.{name}]\nnodes = ["{node}"]\nstop_within = "1m"\n'


def ocf(group: str, name: str, agent: str = "thing", **parameters: str) -> str:
    table = ", ".join(f'{key} = "{value}"' for key, value in parameters.items())
    return (
        f'[[group.{group}.service]]\nname = "{name}"\ndriver = "ocf"\n'
        f'agent = "ocf:test:{agent}"\nparameters = {{ {table} }}\n'
    )


def diagnose_ocf(tmp_path: Path, *tables: str) -> list[Diagnosis]:
    services = [service for service in service_configs(config(*tables)) if service.driver == "ocf"]
    return list(diagnose(services, AgentCatalogue(write_agent(tmp_path, AGENT))))


def script(path: Path, text: str = "#!/bin/sh\n", mode: int = 0o755) -> Command:
    path.write_text(text)
    path.chmod(mode)
    return Command((str(path), "--fast"))


def test_hook_reports_each_unusable_command_with_its_key(tmp_path: Path) -> None:
    bad = hook_service(
        "app",
        Monitor(command=Command(("/no/such/check",))),
        start=Command((f"{tmp_path}/none",)),
        stop=script(tmp_path / "stop", mode=0o644),
        promote=script(tmp_path / "promote", "#!/opt/none/python\n"),
    )
    good = hook_service("web", start=script(tmp_path / "start"), stop=Command(("/bin/true",)))
    diagnoses = list(HookDriver.diagnose([bad, good]))
    assert {(item.service, item.is_error) for item in diagnoses} == {(bad.key, True)}
    assert {item.key: item.cause.removeprefix(str(tmp_path)) for item in diagnoses} == {
        "start": "/none does not exist",
        "stop": "/stop is not executable",
        "promote": "/promote needs the interpreter /opt/none/python, which does not exist",
        "monitor.command": "/no/such/check does not exist",
    }


def test_ocf_reports_metadata_mismatches_by_service(tmp_path: Path) -> None:
    unknown, short, missing = diagnose_ocf(
        tmp_path,
        group("web"),
        ocf("web", "good", config="/a") + LONG_START,
        ocf("web", "bad", config="/b", prot="1"),
        ocf("web", "gone", agent="none"),
    )
    assert unknown[:2] == (("web", "bad"), "parameters.prot") and unknown.is_error
    assert "mean port?" in unknown.cause
    assert short[:2] == (("web", "bad"), "start_timeout") and not short.is_error
    assert "60 s" in short.cause
    assert missing[:2] == (("web", "gone"), "agent") and "not installed" in missing.cause


def test_ocf_reports_duplicate_unique_parameters_across_groups(tmp_path: Path) -> None:
    (conflict,) = diagnose_ocf(
        tmp_path,
        group("web"),
        ocf("web", "a.1", config="/a") + LONG_START,
        group("other"),
        ocf("other", "b.1", config="/a") + LONG_START,
    )
    assert conflict.key == "parameters.config" and "has the same config" in conflict.cause


def test_doctor_checks_only_services_that_may_run_on_the_node() -> None:
    cluster = config(group("web", node="n1"), ocf("web", "proxy"))
    assert [check.group for check in check_services(cluster, "n2").services] == ["crm"]
    _, proxy = check_services(cluster, "n1").services
    assert [diagnosis.key for diagnosis in proxy.diagnoses] == ["agent"]


def test_doctor_checks_other_drivers_if_one_cannot_run_its_checks(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(diagnostics, "BOOTED", tmp_path / "none")
    unit = '[[group.web.service]]\nname = "proxy"\ndriver = "systemd"\nunit = "a.service"\n'
    hook, systemd = check_services(config(group("web"), unit), "n2").services
    assert hook.diagnoses and not hook.error
    assert "systemd is not the service manager" in systemd.error


def test_unit_facts_are_read_from_systemctl(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    script(
        tmp_path / "systemctl",
        """#!/bin/sh
case $* in
*app.service*) printf "LoadState=loaded\\nUnitFileState=static\\nWantedBy=b.target a.service
TriggeredBy=app.socket app.timer\\nUpheldBy=a.service\\n" ;;
*app.socket*) echo enabled ;;
*) echo disabled; exit 1 ;;
esac""",
    )
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    monkeypatch.setattr(diagnostics, "BOOTED", tmp_path)
    assert query_unit("app.service") == UnitFacts(
        "app.service", "loaded", "static", ("a.service", "b.target"), ("app.socket",)
    )


UNIT = UnitFacts("app.service", "loaded", "disabled")


@pytest.mark.parametrize(
    ("unit", "is_error", "message", "remedy"),
    [
        (
            UNIT._replace(file_state="enabled", wanted_by=("multi-user.target",)),
            False,
            "is enabled",
            "systemctl disable app.service",
        ),
        (UNIT._replace(wanted_by=("other.service",)), False, "by other.service", "--reverse"),
        (UNIT._replace(triggered_by=("app.socket",)), False, "by app.socket", "--now app.socket"),
        (UNIT._replace(load_state="masked"), True, "is masked", "systemctl unmask"),
        (UNIT._replace(load_state="not-found"), True, "is not-found", "install"),
        (UNIT._replace(load_state=""), True, "is unknown to systemd", "install"),
        (UNIT._replace(load_state="bad-setting"), True, "is bad-setting", "systemctl status"),
    ],
)
def test_unusable_or_autostarted_unit_is_reported_with_a_remedy(
    unit: UnitFacts, is_error: bool, message: str, remedy: str
) -> None:
    (diagnosis,) = diagnose_unit(("crm", "app"), unit)
    assert diagnosis.is_error == is_error
    assert message in diagnosis.cause and remedy in diagnosis.remedy


@pytest.mark.parametrize("file_state", ["disabled", "linked"])
def test_unit_that_is_not_enabled_passes(file_state: str) -> None:
    assert list(diagnose_unit(("crm", "app"), UNIT._replace(file_state=file_state))) == []
