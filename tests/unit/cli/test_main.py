"""The `hamgr` entry point: help, lazy imports and exit statuses."""

import subprocess
import sys
from importlib import import_module
from pathlib import Path

import click
import pytest
from click.testing import CliRunner

from hamgr import __version__
from hamgr.cli.main import COMMANDS, SECTIONS, LazyGroup, Subcommand, main

pytestmark = pytest.mark.quick


SAMPLE = Path(__file__).parents[3] / "etc/examples/hooks.toml"
HEAVY = {"kazoo", "pyroute2", "scapy", "asyncio", "rich"}

MODULES_AFTER = """
import sys
from hamgr.cli.main import main
try:
    main(sys.argv[1:], prog_name="hamgr")
except SystemExit as end:
    print("exit", end.code, file=sys.stderr)
print(*sys.modules, file=sys.stderr)
"""


def modules_after(*arguments: str) -> set[str]:
    """Run a command and return the hamgr modules and other top-level packages that it imported."""
    result = subprocess.run(
        [sys.executable, "-c", MODULES_AFTER, *arguments],
        capture_output=True,
        text=True,
        check=True,
    )
    status, loaded = result.stderr.splitlines()
    assert status == "exit 0"
    return {
        name if name.startswith("hamgr.") else name.partition(".")[0] for name in loaded.split()
    }


def test_help_imports_no_command() -> None:
    loaded = modules_after("--help")
    assert not loaded & HEAVY
    assert {name for name in loaded if name.startswith("hamgr.")} == {"hamgr.cli", "hamgr.cli.main"}


@pytest.mark.ci
def test_config_check_imports_only_what_it_needs() -> None:
    loaded = modules_after("config", "check", str(SAMPLE))
    # Validation loads the service drivers, which use asyncio.
    assert loaded & HEAVY <= {"asyncio"}
    packages = {name.split(".")[1] for name in loaded if name.startswith("hamgr.")}
    assert "agent" not in packages


@pytest.mark.parametrize("name", ["agent", "status", "doctor", "explain"])
def test_help_of_a_command_does_not_import_rich(name: str) -> None:
    assert "rich" not in modules_after(name, "--help")


@pytest.mark.parametrize("args", [[], ["status"], ["config", "apply"]], ids=" ".join)
def test_short_help_option(args: list[str]) -> None:
    # Use a new process: click caches the help option of a command that a test invoked directly.
    command = [sys.executable, "-m", "hamgr", *args, "-h"]
    assert subprocess.check_output(command, text=True).startswith("Usage: ")


def test_help_lists_every_command() -> None:
    output = CliRunner().invoke(main, ["--help"]).output
    for name, entry in COMMANDS.items():
        assert f"{name} " in output
        assert entry.help in output


@pytest.mark.parametrize("name", COMMANDS)
def test_every_command_can_be_imported_and_has_help(name: str) -> None:
    module, _, attribute = COMMANDS[name].target.partition(":")
    command = getattr(import_module(module), attribute)
    assert isinstance(command, click.Command)
    result = CliRunner().invoke(main, [name, "--help"])
    assert result.exit_code == 0
    assert f"hamgr {name}" in result.output or f"main {name}" in result.output


@pytest.mark.parametrize("args", [(), *((name,) for name in COMMANDS)])
def test_help_is_not_truncated_at_80_columns(args: tuple[str, ...]) -> None:
    output = CliRunner().invoke(main, [*args, "--help"], terminal_width=80).output
    usage, *lines = output.splitlines()
    assert usage.startswith("Usage: ")
    assert [line for line in lines if line.endswith("...")] == []


def test_missing_module_breaks_only_its_own_command() -> None:
    group = LazyGroup(
        {"config": COMMANDS["config"], "gone": Subcommand("hamgr.cli.gone:gone", "Missing.")},
        help="",
    )
    assert CliRunner().invoke(group, ["--help"]).exit_code == 0
    assert CliRunner().invoke(group, ["config", "check", str(SAMPLE)]).exit_code == 0
    gone = CliRunner().invoke(group, ["gone"])
    assert gone.exit_code == 70
    assert "ModuleNotFoundError" in gone.output


def test_every_command_is_in_one_section_of_the_help() -> None:
    assert sorted(name for names in SECTIONS.values() for name in names) == sorted(COMMANDS)


def test_version() -> None:
    assert CliRunner().invoke(main, ["--version"]).output == f"hamgr, version {__version__}\n"


@pytest.mark.parametrize(
    ("wrong", "message"),
    [("swichover", "did you mean 'switchover'?"), ("xyzzy", "No such command 'xyzzy'")],
)
def test_misspelled_command_gets_a_suggestion(wrong: str, message: str) -> None:
    result = CliRunner().invoke(main, [wrong])
    assert result.exit_code == 64
    assert message in result.output


@pytest.mark.parametrize(
    "argv",
    [
        [],
        ["--bogus"],
        ["status", "--bogus"],
        ["switchover"],
        ["maintenance", "perhaps"],
        ["config"],
        ["config", "chek"],
        ["history", "--last", "0"],
    ],
    ids=" ".join,
)
def test_usage_error_exits_with_64(argv: list[str]) -> None:
    result = CliRunner().invoke(main, argv)
    assert result.exit_code == 64, result.output
    assert "Usage: " in result.output


def test_internal_error_exits_with_70(monkeypatch: pytest.MonkeyPatch) -> None:
    def crash(*_: object) -> None:
        raise AssertionError("injected")

    monkeypatch.setattr("hamgr.cli.status.read_status", crash)
    result = CliRunner().invoke(main, ["status"])
    assert result.exit_code == 70
    assert "AssertionError: injected" in result.output
    assert "this is a bug in hamgr" in result.output


@pytest.mark.parametrize("name", [name for name in COMMANDS if name != "config"])
def test_help_documents_exit_statuses_and_option_variables(name: str) -> None:
    shown = " ".join(CliRunner().invoke(main, [name, "--help"]).output.split())
    assert "Exit status: 0 " in shown
    command = main.get_command(click.Context(main), name)
    assert command is not None
    for option in command.params:
        if isinstance(option.envvar, str):
            assert f"env var: {option.envvar}" in shown


@pytest.mark.parametrize(
    ("args", "variables"),
    [
        ([], "HAMGR_NODE TERM NO_COLOR SUDO_UID CREDENTIALS_DIRECTORY"),
        (
            ["agent"],
            "NOTIFY_SOCKET WATCHDOG_USEC WATCHDOG_PID JOURNAL_STREAM CREDENTIALS_DIRECTORY",
        ),
    ],
)
def test_help_documents_other_environment_variables(args: list[str], variables: str) -> None:
    output = CliRunner().invoke(main, [*args, "--help"]).output
    paragraph = output.partition("Environment: ")[2].partition("\n\n")[0]
    assert [name for name in variables.split() if name not in paragraph] == []


def test_closed_pipe_is_not_reported_as_a_bug() -> None:
    command = [sys.executable, "-m", "hamgr", "config", "show", str(SAMPLE)]
    process = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE)
    assert process.stdout is not None and process.stderr is not None
    process.stdout.close()
    with process.stderr as stderr:
        assert b"bug" not in stderr.read()
    assert process.wait() == 1


def test_python_m_hamgr_is_the_same_command() -> None:
    result = subprocess.run(
        [sys.executable, "-m", "hamgr", "--version"], capture_output=True, text=True, check=True
    )
    assert result.stdout == f"hamgr, version {__version__}\n"
