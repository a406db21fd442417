"""The README and the manual agree with the code. mkdocs checks the links within the manual."""

import ast
import re
import tomllib
from collections.abc import Iterable, Iterator
from pathlib import Path

import click
import pytest
import tomlkit

from hamgr import __version__
from hamgr.admin.doctor.registry import CHECKS, name_of
from hamgr.admin.provision import files, zookeeper
from hamgr.cli import doctor
from hamgr.cli.main import main
from hamgr.cli.status import EXIT as STATUS_EXIT
from hamgr.config.load import digest, parse
from hamgr.drivers.context import action_environment
from hamgr.model.effects import RunService
from hamgr.model.types import SECOND, ServiceAction
from hamgr.status import model
from tests.lab import user_groups
from tests.support import limitations
from tests.unit.config.files import GOOD

pytestmark = pytest.mark.quick


ROOT = Path(__file__).resolve().parents[2]
OUTSIDE_MANUAL = [ROOT / "README.md", ROOT / "CONTRIBUTING.md", ROOT / "vagrant/README.md"]
PAGES = [*OUTSIDE_MANUAL, *sorted((ROOT / "docs").rglob("*.md"))]
STATUS_PAGE = (ROOT / "docs/reference/status.md").read_text()
JSON_PAGE = (ROOT / "docs/developer/status-json.md").read_text()
OPERATOR_PAGES = [
    page for page in sorted((ROOT / "docs").rglob("*.md")) if page.parent.name != "developer"
]
WORD_LIMIT = 45_000
COMMAND_LIMIT = 83
LINK = re.compile(r"\[[^\]]*\]\(([^)#\s]*)(?:#([^)\s]+))?\)")


def relative(path: Path) -> str:
    return path.relative_to(ROOT).as_posix()


def prose(page: Path) -> str:
    """Return the text of a page without its code blocks."""
    return re.sub(r"^ *```.*?^ *```", "", page.read_text(), flags=re.M | re.S)


def code_blocks(page: Path, language: str) -> list[str]:
    return re.findall(rf"^ *```{language}\n(.*?)^ *```", page.read_text(), re.M | re.S)


def section(text: str, heading: str) -> str:
    """Return the text between a level-2 heading and the next one."""
    _, found, rest = text.partition(f"\n## {heading}")
    assert found, f"no section {heading}"
    return rest.partition("\n## ")[0]


def written_words(page: Path) -> int:
    """Count the words of a page, also in its examples, up to the mark of a generator."""
    text = re.split(r"<!-- .*docs/generate_", page.read_text())[0]
    return sum(1 for word in text.split() if re.search(r"\w", word))


def leaf_commands(command: click.Command, path: str) -> Iterator[tuple[str, click.Command]]:
    """Yield every runnable command with its full name, such as "hamgr config check"."""
    if not isinstance(command, click.Group):
        yield path, command
        return
    context = click.Context(command)
    for name in command.list_commands(context):
        child = command.get_command(context, name)
        assert child is not None
        yield from leaf_commands(child, f"{path} {name}")


COMMANDS = dict(leaf_commands(main, "hamgr"))


def invocations(page: Path) -> Iterator[list[str]]:
    """Yield the arguments of each hamgr command in a page's code spans and shell blocks."""
    spans = re.findall(r"`(hamgr [^`]+)`", prose(page))
    lines = re.findall(r"^ *(hamgr [^#|\n]+)", "".join(code_blocks(page, "sh")), re.M)
    for text in (*spans, *lines):
        # The options in a quoted value belong to another program.
        yield re.sub(r"'[^']*'", "VALUE", text).partition(" -- ")[0].split()


@pytest.mark.parametrize("page", OUTSIDE_MANUAL, ids=relative)
def test_links_resolve(page: Path) -> None:
    for target, anchor in LINK.findall(page.read_text()):
        if "://" in target:
            continue
        file = (page.parent / target) if target else page
        assert file.exists(), target
        if anchor:
            headings = re.findall(r"^#+ (.+)$", prose(file), re.M)
            slugs = {re.sub(r"[^\w\- ]", "", text).lower().replace(" ", "-") for text in headings}
            assert anchor in slugs, f"{target}#{anchor}"


@pytest.mark.parametrize("page", PAGES, ids=relative)
def test_page_has_one_title(page: Path) -> None:
    assert len(re.findall(r"^# ", prose(page), re.M)) == 1


@pytest.mark.parametrize("page", PAGES, ids=relative)
def test_mentioned_commands_and_options_exist(page: Path) -> None:
    assert_commands_exist(invocations(page))


def test_commands_and_options_in_messages_exist() -> None:
    for path in (ROOT / "hamgr").rglob("*.py"):
        if "`hamgr " in path.read_text():
            assert_commands_exist(invocations_in_strings(path))


def test_number_of_commands_stays_within_its_limit() -> None:
    assert len(COMMANDS) <= COMMAND_LIMIT, "prefer a good default, or an option of another command"


def invocations_in_strings(module: Path) -> Iterator[list[str]]:
    """Yield the arguments of each hamgr command that a module's strings quote in backticks."""
    for node in ast.walk(ast.parse(module.read_text())):
        if isinstance(node, ast.Constant | ast.JoinedStr):
            parts = node.values if isinstance(node, ast.JoinedStr) else [node]
            text = "".join(str(p.value) if isinstance(p, ast.Constant) else "VALUE" for p in parts)
            for span in re.findall(r"`(hamgr [^`]+)`", text):
                yield span.partition(" -- ")[0].split()


def assert_commands_exist(mentioned: Iterable[list[str]]) -> None:
    for arguments in mentioned:
        text = " ".join(arguments)
        if not re.match(r"[a-z]", arguments[1]):
            continue
        words = re.split(r" (?:--|\{|VALUE)", text)[0]
        if any(name.startswith(f"{words} ") for name in COMMANDS):
            continue  # a command group, such as "hamgr config"
        names = [name for name in COMMANDS if f"{text} ".startswith(f"{name} ")]
        assert names or "COMMAND" in arguments, text
        for name in names:
            parameters = COMMANDS[name].params
            valid = {option for item in parameters for option in (*item.opts, *item.secondary_opts)}
            used = set(re.findall(r"(?<![\w-])--?[a-z][a-z-]*", text))
            assert used <= valid | {"--help", "-h"}, text


@pytest.mark.parametrize("page", PAGES, ids=relative)
def test_mentioned_make_targets_and_source_files_exist(page: Path) -> None:
    targets = set(re.findall(r"^([a-z-]+):", (ROOT / "Makefile").read_text(), re.M))
    assert set(re.findall(r"`make ([a-z-]+)", page.read_text())) <= targets
    paths = re.findall(r"`((?:hamgr|tests|docs|systemd|etc|vagrant)/[\w./@-]+)`", prose(page))
    assert [path for path in paths if not (ROOT / path).exists()] == []


def test_package_and_change_log_have_the_version_of_the_program() -> None:
    assert tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["version"] == __version__
    assert re.findall(r"^## (\d\S+)", (ROOT / "CHANGELOG.md").read_text(), re.M)[0] == __version__


def test_contributing_stays_within_its_word_limit() -> None:
    assert written_words(ROOT / "CONTRIBUTING.md") <= 700, "move text to docs/developer"


def test_operators_manual_stays_within_its_word_limit() -> None:
    words = sum(map(written_words, OPERATOR_PAGES))
    assert words <= WORD_LIMIT, "shorten a page; see Writing in CONTRIBUTING.md"


@pytest.mark.parametrize("page", OPERATOR_PAGES, ids=relative)
def test_operators_page_cites_no_protocol_rule(page: Path) -> None:
    rule = r"developer/(?:protocol|replication|self-electing|jobs)\.md|\b[Rr]ule [A-Z]?\d+"
    assert re.findall(rule, page.read_text()) == []


def test_pages_that_the_code_and_samples_refer_to_exist() -> None:
    sources = [
        *(ROOT / "hamgr").rglob("*.py"),
        *(ROOT / "systemd").iterdir(),
        *(ROOT / "etc").rglob("*.toml"),
    ]
    missing = [
        (relative(file), page)
        for file in sources
        for page in re.findall(r"\bdocs/[\w/-]+\.md", file.read_text())
        if not (ROOT / page).exists()
    ]
    assert missing == []


def test_each_limitation_has_an_expected_failure_or_says_why_not() -> None:
    rows = limitations.identifiers()
    sources = "".join(file.read_text() for file in (ROOT / "tests").rglob("*.py"))
    assert len(rows) == len(set(rows))
    cited = set(re.findall(r'known_limitation\(\s*"(\w+)"', sources))
    assert cited <= set(rows)
    stated = limitations.stated_tests()
    assert stated.keys() == {row for row in rows if row.startswith("L")}
    for row, text in stated.items():
        pattern = "Expected failure" if row in cited else r"None( yet)?: \w+( \S+){2,}"
        assert re.fullmatch(pattern, text), f"column Test of {row}: see docs/developer/testing.md"


def test_documented_exit_statuses_of_status_are_correct() -> None:
    rows = re.findall(r"^\| (\d) \| `?(\w+)`? \|", section(STATUS_PAGE, "Status"), re.M)
    assert {health: int(code) for code, health in rows} == STATUS_EXIT


def test_documented_exit_statuses_of_doctor_are_correct() -> None:
    rows = re.findall(r"^\| (\d) \| ([a-z, ]+) \|", section(STATUS_PAGE, "Doctor"), re.M)
    assert {name: int(code) for code, names in rows for name in names.split(", ")} == doctor.EXIT


def test_every_doctor_check_is_documented() -> None:
    table = section(STATUS_PAGE, "Doctor").lower().partition("| check |")[2]
    assert re.findall(r"^\| ([a-z ]+) \|", table, re.M) == [name_of(check) for check in CHECKS]


@pytest.mark.parametrize(
    "struct",
    [
        model.ClusterStatus,
        model.NodeRow,
        model.GroupRow,
        model.VipRow,
        model.ServiceRow,
        model.CheckStatus,
        model.ProbeResult,
        model.ProbeReply,
        model.Problem,
        model.JournalEntry,
    ],
    ids=lambda struct: struct.__name__,
)
def test_every_json_field_of_status_is_documented(struct: type[model.ClusterStatus]) -> None:
    documented = set(re.findall(r"`([a-z_]+)(?:\[\])?`", JSON_PAGE))
    assert set(struct.__struct_encode_fields__) - documented == set()


@pytest.mark.parametrize(
    "text",
    [
        pytest.param(text, id=f"{page.name}-{number}")
        for page in PAGES
        for number, text in enumerate(code_blocks(page, "toml"), 1)
        if page.name != "write-a-driver.md"  # has a test of its own, which installs the driver
    ],
)
def test_configuration_example_is_valid(text: str) -> None:
    """An excerpt is completed with a cluster, nodes and the groups that it refers to."""
    tree = tomllib.loads(user_groups.expand(text, Path("/run/lab")))
    groups = tree.setdefault("group", {})
    for group in groups.values():
        if "nodes" not in group:
            group.update(nodes=["n1"], vips=[] if "service" in group else ["10.0.0.99/24"])
    for name in [name for group in groups.values() for name in group.get("start_after", ())]:
        groups.setdefault(name, {"nodes": ["n1"], "vips": ["10.0.0.98/24"]})
    if 'group = "crm"' in text:
        example = tomllib.loads((ROOT / "etc/examples/postgresql.toml").read_text())
        groups.setdefault("crm", example["group"]["crm"])
    base = tomllib.loads(GOOD.replace("witness = true", ""))
    tree["cluster"] = base["cluster"] | tree.get("cluster", {})
    result = parse(tomlkit.dumps({"node": base["node"], **tree}))
    assert [str(error) for error in result.errors] == []


def test_migration_guide_shows_the_digest_of_its_example() -> None:
    path = ROOT / "docs/how-to/migrate-from-pacemaker.md"
    config = parse(code_blocks(path, "toml")[0]).config
    assert config is not None and f"digest {digest(config)}" in path.read_text()


def test_manual_and_sample_hook_list_exactly_the_hook_variables() -> None:
    effect = RunService(
        run=1, group="g", service="s", action=ServiceAction.PROMOTE, epoch=1, timeout=SECOND
    )
    variables = set(action_environment("c", "n", effect))
    page = (ROOT / "docs/reference/drivers/hook.md").read_text()
    cells = [line.split("|")[1] for line in page.splitlines() if line.startswith("| `HAMGR_")]
    assert set(re.findall(r"HAMGR_\w+", " ".join(cells))) == variables
    assert set(re.findall(r"HAMGR_\w+", (ROOT / "etc/hooks/promote").read_text())) == variables


def test_zookeeper_unit_uses_the_files_that_init_writes() -> None:
    unit = (ROOT / "systemd" / zookeeper.UNIT).read_text()
    paths = (files.ZOO_CFG, files.MYID, files.JAAS, files.NODE_IDENTITY, zookeeper.DATA_DIRECTORY)
    assert [name for name in (*paths, *zookeeper.JARS) if name not in unit] == []
