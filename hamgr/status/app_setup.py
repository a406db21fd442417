"""The rules about each node's installation of an application."""

from collections.abc import Iterator, Mapping

from hamgr.model.types import NodeName, RequestState
from hamgr.ports import AppReport
from hamgr.status.inputs import StatusInputs
from hamgr.status.model import ProblemCode, Requirement, degraded, failed, met

_CODE = "code"
_DATA = "data"


def app_setup_findings(inputs: StatusInputs) -> Iterator[Requirement]:
    """Yield a finding for each application on each node, and for the differences between nodes."""
    apps: dict[str, dict[NodeName, AppReport]] = {}
    for node, agent in sorted(inputs.agents.items()):
        for name, report in agent.apps.items():
            apps.setdefault(name, {})[node] = report
    for name, reports in apps.items():
        for node, report in reports.items():
            for number, problem in enumerate(report.problems, 1):
                subject = f"{name}/{node}" if number == 1 else f"{name}/{number}/{node}"
                text = f"{name} on {node}: {problem.cause}"
                yield degraded(ProblemCode.APP_SETUP, subject, text, problem.remedy)
            if not report.problems:
                yield met(ProblemCode.APP_SETUP, f"{name}/{node}")
        for subject, text, remedy in _common_problems(inputs, name, reports):
            yield degraded(ProblemCode.APP_SETUP, subject, text, remedy)
    for app in inputs.expected.applications:
        own = apps.get(app.name, {}).get(app.returning_to, AppReport())
        if app.returning_to and not own.is_returned:
            # No group exists at this stage, so no other requirement notices the outage.
            yield failed(
                ProblemCode.GROUP_NOT_RUNNING,
                app.parts["database"][0],
                f"{app.name} is not served until {app.returning_to} runs its own database again",
                "read the log of the database server there, remove the cause, and run "
                "`systemctl start hamgr-apps`",
            )


def is_about_files(problem: Requirement) -> bool:
    """Return whether a problem reports stray data, or code that differs between the nodes."""
    about = problem.about
    is_code = problem.subject == f"{about.group}/{_CODE}"
    return problem.code is ProblemCode.APP_SETUP and (is_code or about.service == _DATA)


def _common_problems(
    inputs: StatusInputs, name: str, reports: dict[NodeName, AppReport]
) -> Iterator[tuple[str, str, str]]:
    """Yield the subject, text and remedy of each problem. Each subject gets its own alert."""
    if any(each.is_unfinished for each in reports.values()):
        yield name, f"the installation of {name} is not finished", _unfinished_remedy(inputs, name)
    if listed := _differences({node: each.user_id for node, each in reports.items()}):
        remedy = "give it the same ID on all nodes with `usermod --uid`"
        yield f"{name}/user", f"the user of {name} has different IDs: {listed}", remedy
    if listed := _differences({node: each.version for node, each in reports.items()}):
        remedy = "install the same version on all nodes, and run `systemctl start hamgr-apps` there"
        yield f"{name}/version", f"the nodes have different versions of {name}: {listed}", remedy
    if outdated := [node for node, each in reports.items() if each.needs_restart]:
        text = f"{name} runs with its former settings on {', '.join(outdated)}"
        yield f"{name}/settings", text, f"run `hamgr app restart {name}`"
    for node, report in reports.items():
        # A member that runs but lacks the new password has reported that as a problem already.
        if report.must_end_sessions and not report.problems:
            text = f"the former database passwords of {name} may still work on {node}"
            remedy = "start the database there and let it catch up, or remove the node"
            yield f"{name}/passwords/{node}", text, remedy
    yield from _file_problems(name, reports)


def _file_problems(name: str, reports: dict[NodeName, AppReport]) -> Iterator[tuple[str, str, str]]:
    for node, report in reports.items():
        if failure := report.inspection_failure:
            remedy = "remove the cause, and run `systemctl start hamgr-apps` there"
            text = f"{name} on {node}: {failure.cause}"
            yield f"{name}/inspection/{node}", text, failure.remedy or remedy
        if places := ", ".join(report.stray_data):
            remedy = (
                "move it to a [directory] of the profile, or list dispensable files in "
                "`local_paths` of the [app] table"
            )
            text = f"{name} has data that is only on {node}, and in no backup: {places}"
            yield f"{name}/{_DATA}/{node}", text, remedy
    # Different versions have different code, and are a problem of their own.
    by_version: dict[str, dict[NodeName, str]] = {}
    for node, report in reports.items():
        by_version.setdefault(report.version, {})[node] = report.code_checksum
    if listed := ", ".join(filter(None, map(_differences, by_version.values()))):
        remedy = (
            f"compare the nodes' lists /var/lib/hamgr-apps/{name}.code, make the files equal, and "
            "run `systemctl start hamgr-apps` there"
        )
        yield f"{name}/{_CODE}", f"the code of {name} differs between the nodes: {listed}", remedy


def _unfinished_remedy(inputs: StatusInputs, name: str) -> str:
    """Advise a command only if no operation is still setting the application up, or undoing it."""
    for request in inputs.records.requests if inputs.records else ():
        operation = request.operation
        is_open = request.state == RequestState.OPEN
        if is_open and operation and operation.arguments.get("app") == name:
            return f'wait for "{operation.title}"; `hamgr operation wait` shows the progress'
    return f"run `hamgr app install --name {name}`, or repeat `hamgr app adopt`"


def _differences(values: Mapping[NodeName, object]) -> str:
    known = {node: value for node, value in values.items() if value}
    listed = ", ".join(f"{value} on {node}" for node, value in known.items())
    return listed if len({*known.values()}) > 1 else ""
