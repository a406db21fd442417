"""Advice never discards data that is served."""

import ast
import re
from collections import Counter
from pathlib import Path
from unittest.mock import Mock

import pytest

import hamgr
from hamgr.model.database.state import State
from hamgr.model.database.summary import MemberSummary, Summary
from hamgr.status.databases import database_problems

pytestmark = pytest.mark.quick

PACKAGE = Path(hamgr.__file__).parent
REINIT_ADVICE = {
    "databases/bootstrap/membership.py": 4,
    "databases/mariadb/server.py": 2,
    "databases/mongodb/server.py": 2,
    "databases/postgresql/backup/monitor.py": 1,
    "databases/postgresql/periodic.py": 1,
    "databases/promotion/follower.py": 1,
}
"""Each of these is for a member that serves nothing, or says to move the primary first."""


def messages_naming(commands: str) -> Counter[str]:
    """Count, by module, the strings other than docstrings that name one of the commands."""
    found: Counter[str] = Counter()
    pattern = re.compile(f"database ({commands})")
    for file in PACKAGE.rglob("*.py"):
        if not re.search(commands, text := file.read_text()):
            continue
        nodes = list(ast.walk(ast.parse(text)))
        docstrings = {node.value for node in nodes if isinstance(node, ast.Expr)}
        for node in (each for each in nodes if isinstance(each, ast.Constant)):
            if node not in docstrings and pattern.search(str(node.value).partition("hamgr ")[2]):
                found[file.relative_to(PACKAGE).as_posix()] += 1
    return found


def test_only_guarded_advice_names_a_command_that_discards_commits():
    assert set(messages_naming("restore|accept-loss")) == {"model/database/remedies.py"}


def test_each_advice_to_replace_a_replica_has_been_reviewed():
    assert messages_naming("reinit") == REINIT_ADVICE


@pytest.mark.parametrize("state", [State.PRIMARY, State.WAITING])
def test_forced_promotion_is_not_advised_while_another_node_sees_a_primary(state):
    own = Summary(obstacle="n2 may have newer data", newest="n1")
    other = Summary(members=(MemberSummary(node="n2", state=state),))
    agents = {n: Mock(databases={"crm": {"db": s}}) for n, s in (("n1", own), ("n2", other))}
    [problem] = database_problems(Mock(agent=agents["n1"], agents=agents), "crm")
    assert ("accept-loss" in problem.text + problem.remedy) is (state is not State.PRIMARY)


def test_advice_names_the_missing_member_before_the_forced_promotion():
    members = (MemberSummary(node="n1", state=State.WAITING), MemberSummary(node="n2", state=None))
    summary = Summary(members=members, obstacle="data is missing", newest="n1")
    agent = Mock(databases={"crm": {"db": summary}})
    [problem] = database_problems(Mock(agent=agent, agents={"n1": agent}), "crm")
    assert "n2" in problem.text.partition("accept-loss")[0]
